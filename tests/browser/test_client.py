"""The JavaScript client in Chromium, loaded from the server."""

import asyncio
from contextlib import ExitStack, asynccontextmanager

import pytest

from tests.browser.support import wait_for
from tests.integration.reverse_proxies import run_proxy
from tests.support.servers import eventually
from tests.web.support import api_client, make_token, publish, serve_secured

pytestmark = [pytest.mark.browser, pytest.mark.timeout(180)]

RESYNC = ["state_resync_required", "channel_snapshot"]
SUBSCRIBE = """async ({ path = "/v1/stream", ...options }) => {
  const shared = options.name || options.shared;
  const client = await import(shared ? "/v1/client-shared.js" : "/v1/client.js");
  Object.assign(window, { seen: [], errors: [] });
  window.stream = (client.connectShared ?? client.connect)(path, {
    ...options,
    getToken: window.getToken,
    load: window.load,
    onEvent: (event) => seen.push(event.type === "tick" ? event.data : event.type),
    onError: (error) => errors.push(error.status ?? error.code),
  });
}"""


@pytest.fixture(scope="module")
def node():
    with serve_secured(
        namespaces__default__history_size="10000",
        namespaces__short__history_size="2",
        namespaces__stored__history_size="2",
        namespaces__stored__snapshot="stored",
    ) as process:
        yield process


@pytest.fixture
async def api(node):
    async with api_client(node) as client:
        yield client


async def subscribe(page, origin, **options):
    await page.goto(f"{origin}/v1/client.js")
    await page.evaluate(SUBSCRIBE, {"token": make_token(), **options})
    await wait_for(page, "stream.status === 'open'")


async def assert_seen(page, expected):
    await wait_for(page, f"seen.includes({expected[-1]!r})")
    assert await page.evaluate("seen") == expected


@asynccontextmanager
async def publishing(api, channel):
    """Publish consecutive numbers during the block, and one after it."""
    sent, done = [], asyncio.Event()

    async def send():
        await publish(api, channel, len(sent))
        sent.append(len(sent))

    async def repeat():
        while not done.is_set():
            await send()
            await asyncio.sleep(0.02)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(repeat())
        yield sent
        done.set()
    await send()


@asynccontextmanager
async def offline(page, api):
    await page.context.set_offline(True)
    # Offline emulation leaves open responses alone.
    await api.post("/v1/users/user/disconnect")
    await wait_for(page, "errors.includes('network')")
    yield
    await page.context.set_offline(False)


async def test_every_event_arrives_once_through_offline_and_token_expiry(page, node, api):
    tokens = []

    def get_token():
        tokens.append(make_token(seconds=600 if tokens else 3))
        return tokens[-1]

    await page.expose_function("getToken", get_token)
    await subscribe(page, node, channels=["once"], token=None)
    async with publishing(api, "once") as sent:
        await eventually(lambda: len(tokens) == 2)
        await wait_for(page, "stream.status === 'open'")
        async with offline(page, api):
            pass
    await assert_seen(page, sent)


@pytest.mark.backends
async def test_every_event_arrives_once_through_a_rolling_restart(page, redis_url, tmp_path):
    with ExitStack() as stack:

        def start(port=None):
            return stack.enter_context(serve_secured("--broker", redis_url, port=port))

        first, second, publisher = start(), start(), start()
        changes = {
            "127.0.0.1:8766": f"127.0.0.1:{second.address[1]} max_fails=0",
            "error_page 502 504 = @unavailable;": "",
        }
        proxy = stack.enter_context(
            run_proxy("nginx/cluster.conf", tmp_path, first.address, changes=changes)
        )
        await subscribe(page, proxy.plain, channels=["deploy"])
        async with api_client(publisher) as api, publishing(api, "deploy") as sent:
            await asyncio.to_thread(first.terminate)
            first = await asyncio.to_thread(start, first.address[1])
            await asyncio.to_thread(second.terminate)
            first.process.kill()
            await wait_for(page, "errors.includes(502)")
            await asyncio.to_thread(start, second.address[1])
        await assert_seen(page, sent)


@pytest.mark.parametrize("name", [None, "shared"])
async def test_changing_channels_loses_nothing(page, node, api, name):
    await subscribe(page, node, channels=["kept", "removed"], name=name)
    async with publishing(api, "kept") as sent:
        for n in range(5):
            await page.evaluate(f"stream.setChannels(['kept', 'added{n}'])")
            await wait_for(page, "stream.status === 'open'")
    await assert_seen(page, sent)
    await publish(api, "removed", "unwanted")
    await publish(api, "added4", "new")
    await assert_seen(page, [*sent, "new"])
    assert await page.evaluate("errors") == []


@pytest.mark.parametrize("channel", ["short:1", "stored:1"])
async def test_a_snapshot_replaces_lost_events(page, node, api, channel):
    if channel == "short:1":
        await page.expose_function("load", lambda _: snapshot)
    await subscribe(page, node, channels=[channel])
    async with offline(page, api):
        await api.delete(f"/v1/channels/{channel}/history")
        results = await publish(api, channel, *range(5))
        snapshot = {"state": 3, "position": results[3]["id"]}
        await api.put(f"/v1/channels/{channel}/snapshot", json=snapshot)
    await assert_seen(page, [*RESYNC, 4])


async def test_a_session_resumes_before_its_first_event_and_closes(page, node, api):
    await api.post("/session", json={"sessionId": "a"})
    await subscribe(page, node, path="/session/a/events")
    async with offline(page, api):
        await api.post("/session/a/events", json={"type": "tick", "data": 1})
    await assert_seen(page, [1])
    await api.delete("/session/a")
    await assert_seen(page, [1, "session_closed"])
    await wait_for(page, "stream.status === 'closed'")


@pytest.mark.parametrize("count", [5, pytest.param(10, marks=pytest.mark.long)])
async def test_tabs_share_one_connection_and_survive_their_leaders(page, node, api, count):
    tabs = [page, *[await page.context.new_page() for _ in range(count - 1)]]
    for n, tab in enumerate(tabs):
        await subscribe(tab, node, name="tabs", channels=["all", f"tab{n}"])
    async with publishing(api, "all") as sent:
        for leader in tabs[:2]:
            await leader.close()
            await wait_for(tabs[-1], f"seen.length > {len(sent) + 2}")
        await tabs[2].evaluate("document.dispatchEvent(new Event('freeze'))")
    for n, tab in enumerate(tabs[2:], 2):
        await assert_seen(tab, sent)
        await publish(api, f"tab{n}", f"only {n}")
        await assert_seen(tab, [*sent, f"only {n}"])
    assert (await api.get("/v1/channels/all")).json()["subscribers"] == 1


async def test_a_tab_that_becomes_the_leader_during_a_deploy_resumes(page, node, api):
    follower = await page.context.new_page()
    for tab in page, follower:
        await subscribe(tab, node, name="takeover", channels="takeover")
    no_backend = {"status": 404, "content_type": "text/plain", "body": "404 page not found"}
    await follower.route("**/v1/stream?*", lambda route: route.fulfill(**no_backend))
    await page.close()
    await wait_for(follower, "errors.includes(404)")
    await publish(api, "takeover", "missed")
    await follower.unroute_all(behavior="wait")
    await assert_seen(follower, ["missed"])


async def test_a_frozen_tab_resyncs_when_a_new_leader_starts_after_its_cursor(page, node, api):
    await subscribe(page, node, name="frozen", channels=["quiet"])
    await page.evaluate("document.dispatchEvent(new Event('freeze'))")
    await publish(api, "quiet", "missed")
    await subscribe(await page.context.new_page(), node, name="frozen", channels=["quiet"])
    await assert_seen(page, ["state_resync_required"])
    await publish(api, "quiet", "next")
    await assert_seen(page, ["state_resync_required", "next"])


async def test_a_string_is_one_shared_channel(page, node):
    await subscribe(page, node, channels="news", name="shared")
    assert await page.evaluate("stream.channels") == ["news"]
    assert await page.evaluate("stream.setChannels('sport'), stream.channels") == ["sport"]


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("channels", [["new"], ["new", "old"]])
async def test_a_denied_channel_is_retried_with_a_new_token(page, node, api, channels, shared):
    allowed = ["old"]
    await page.expose_function("getToken", lambda: make_token(subscribe=allowed))
    await subscribe(page, node, channels=["old"], token=None, shared=shared)
    allowed.append("new")
    await page.evaluate("(channels) => stream.setChannels(channels)", channels)
    await wait_for(page, "stream.status === 'open'")
    await publish(api, "new", "welcome")
    await assert_seen(page, ["welcome"])
    assert await page.evaluate("errors") == []


@pytest.mark.parametrize(
    ("name", "users"), [(None, "ab"), ("constant", "ab"), (None, "cookies"), ("", "cookies")]
)
async def test_a_tab_never_reads_with_another_users_credentials(page, node, name, users):
    for tab, user in (page, "a"), (await page.context.new_page(), "b"):
        token = make_token(user, subscribe=[f"user-{user}"])
        if users == "cookies":
            await tab.context.add_cookies([{"name": "tidegate_token", "value": token, "url": node}])
            token = None
        channels = ["user-a", f"user-{user}"]
        await subscribe(tab, node, shared=True, name=name, token=token, channels=channels)
    assert await tab.evaluate("errors") == ["access_denied"]
    assert await page.evaluate("errors") == []


async def test_a_leader_with_a_new_login_stops_reading_for_the_others(page, node, api):
    user, follower = "before", await page.context.new_page()
    await page.expose_function("getToken", lambda: make_token(user))
    await subscribe(page, node, name="login", channels="login1", token=None, cacheToken=False)
    await subscribe(follower, node, name="login", channels="login2", token=make_token(user))
    user = "after"
    await page.evaluate("stream.setChannels('login3')")
    await wait_for(page, "stream.status === 'open'")
    await publish(api, "login2", "kept")
    await assert_seen(follower, ["kept"])
    streams = (await api.get("/v1/streams")).json()["streams"]
    assert [stream["channels"] for stream in streams if stream["user"] == "after"] == [["login3"]]


async def test_a_leader_with_a_rejected_token_hands_over_and_catches_up(page, node, api):
    token, follower = make_token(), await page.context.new_page()
    await page.expose_function("getToken", lambda: token)
    await subscribe(page, node, name="rejected", channels="rejected", token=None, cacheToken=False)
    await subscribe(follower, node, name="rejected", channels="rejected")
    await wait_for(page, "stream.status === 'open'")
    token = "rejected"
    await page.evaluate("stream.setChannels('rejected')")
    await wait_for(page, "errors.includes(401)")
    await publish(api, "rejected", "kept")
    await assert_seen(follower, ["kept"])
    assert await follower.evaluate("errors") == []
    token = make_token()
    await assert_seen(page, ["kept"])


async def test_a_blocked_leader_is_replaced_and_catches_up(page, node, api):
    follower = await page.context.new_page()
    for tab in page, follower:
        await subscribe(tab, node, name="blocked", channels="blocked", stallTimeoutMs=1500)
    async with page.expect_event("dialog") as opened:
        page.on("dialog", lambda _: None)  # Without a listener, Playwright dismisses it.
        await page.evaluate("setTimeout(confirm, 50)")
    await publish(api, "blocked", 1, 2)
    await assert_seen(follower, [1, 2])
    await (await opened.value).dismiss()
    await publish(api, "blocked", 3)
    await assert_seen(follower, [1, 2, 3])
    await follower.close()
    await publish(api, "blocked", 4)
    await assert_seen(page, [1, 2, 3, 4])


@pytest.mark.parametrize("growing", [0, 1])
async def test_a_tab_above_the_channel_limit_continues_alone(page, node, api, growing):
    tabs = [page, await page.context.new_page()]
    for tab in tabs:
        await subscribe(tab, node, name="limit", channels=[f"limit{n}" for n in range(60)])
    async with publishing(api, "limit0") as sent:
        channels = ["limit0", *(f"more{n}" for n in range(60))]
        await tabs[growing].evaluate("(channels) => stream.setChannels(channels)", channels)
        await wait_for(tabs[growing], "stream.status === 'open'")
    for tab in tabs:
        await assert_seen(tab, sent)
        assert await tab.evaluate("errors") == []


async def test_a_tab_that_is_refused_alone_closes_only_itself(page, node, api):
    await subscribe(page, node, name="refused", channels="working")
    other = await page.context.new_page()
    await subscribe(other, node, name="refused", channels="working")
    await other.evaluate("stream.setChannels(Array.from({ length: 101 }, (_, n) => `c${n}`))")
    await wait_for(other, "stream.status === 'closed' && errors.includes(400)")
    await publish(api, "working", "still")
    await assert_seen(page, ["still"])
