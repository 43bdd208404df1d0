"""The effects of refreshes, polls and streams on sessions, and the marks on their events."""

import json
import re
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from urllib.parse import quote

import httpx
import pytest

from tests.live.idle_site import serve_site
from tests.support.ports import free_port
from tests.support.servers import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.server, pytest.mark.timeout(300)]

REFRESH = {"Tidegate-Refresh": "1"}
ECHO = REFRESH | {"Tidegate-Cause": "side-effect"}
FRAMEWORKS = ["django-wsgi", "django-asgi", "flask", "fastapi", "litestar"]
SITES = [
    *FRAMEWORKS,
    "django-wsgi SESSIONS=stored",
    "django-asgi SESSIONS=stored GUARD=1",
    "fastapi SESSIONS=outside",
    "litestar SESSIONS=stored",
    "litestar SESSIONS=auth",
]
CACHE_SITES = ["django-wsgi SESSIONS=cache", "django-wsgi SESSIONS=cache GUARD=1"]
DJANGO_SITES = [*(site for site in SITES if "django" in site), *CACHE_SITES]


def on(*sites):
    return pytest.mark.parametrize("server", sites, indirect=True)


@pytest.fixture(scope="module")
def server(request, tmp_path_factory):
    framework, *settings = request.param.split()
    env = dict(setting.split("=") for setting in settings)
    folder = tmp_path_factory.mktemp(framework)
    with serve_site(framework, folder, free_port(), **env) as served:
        yield served, folder


class Site(httpx.Client):
    """A browser that has logged in, and a page of its own."""

    def __init__(self, server, folder):
        super().__init__(base_url=server, timeout=60)
        self.server, self.folder, self.name = server, folder, uuid.uuid4().hex

    def visit(self, query="", headers=None):
        return self.get(f"/pages/{self.name}?{query}", headers=headers)

    def poll(self, query="", headers=None):
        return self.get(f"/live/{self.name}?tidegate_poll=1&{query}", headers=headers)

    def read_session(self, key):
        return self.get(f"/do/session/{key}").text

    @contextmanager
    def in_flight(self, send):
        """Run the block after a request's view has read the session, and before it responds."""
        held = self.folder / f"{self.name}.held"
        held.with_suffix(".hold").touch()
        with ThreadPoolExecutor(1) as pool:
            response = pool.submit(send)
            wait_until(held.exists, 60)
            try:
                yield
            finally:
                held.unlink()
            assert response.result().status_code < 500

    @contextmanager
    def expect_marks(self, *expected):
        cursor, marks = self.poll().headers["last-event-id"], []

        def has_all():
            lines = self.poll(headers={"Last-Event-ID": cursor}).text.splitlines()
            frames = [json.loads(line[6:]) for line in lines if line.startswith("data: ")]
            events = [frame for frame in frames if frame["type"] == "number.changed"]
            marks[:] = [event["_meta"].get("tidegate-side-effect") for event in events]
            return len(marks) >= len(expected)

        yield
        wait_until(has_all, 60)
        assert marks == list(expected)


@pytest.fixture
def site(server):
    with Site(*server) as site:
        site.get("/do/login/ann")
        site.visit()  # Django adds the visitor's id to a signed cookie
        yield site


@on(*SITES)
def test_an_open_page_renews_no_cookie(site):
    assert "set-cookie" in site.visit("touch").headers
    refresh = site.visit("touch", REFRESH)
    assert "<h1>" in refresh.text
    assert "set-cookie" not in refresh.headers
    assert "set-cookie" not in site.poll().headers
    script = site.get(re.search(r'src="(.*?)"', refresh.text)[1])
    assert script.status_code == 200
    assert "set-cookie" not in script.headers
    with site.stream("GET", f"/live/{site.name}") as stream:
        assert stream.status_code == 200
        assert "set-cookie" not in stream.headers
    assert site.read_session("user") == "ann"


@on(*SITES)
@pytest.mark.parametrize("kind", ["refresh", "poll"])
def test_a_logout_outlasts_a_request_in_flight(site, kind):
    with site.in_flight(site.poll if kind == "poll" else lambda: site.visit("touch", REFRESH)):
        site.get("/do/logout/ann")
    assert site.read_session("user") == "None"


@on(*SITES)
@pytest.mark.parametrize("kind", ["refresh", "poll"])
def test_a_change_outlasts_a_request_in_flight(site, kind):
    with site.in_flight(site.poll if kind == "poll" else lambda: site.visit("", REFRESH)):
        site.get("/do/note/new")
    assert site.read_session("note") == "new"


@on(*SITES)
def test_a_refresh_stores_its_own_change(site):
    site.visit("store=first", REFRESH)
    assert site.read_session("note") == "first"
    site.cookies.clear()
    site.visit("store=anonymous", REFRESH)
    assert site.read_session("note") == "anonymous"


def assign(**values):
    return "set=" + quote(json.dumps(values))


@on(*SITES, *CACHE_SITES)
def test_a_poll_and_a_stream_store_a_renewed_token(site):
    site.poll(assign(token={"refresh": "second-secret", "expires": 2}))
    assert "second-secret" in site.read_session("token")
    with site.stream("GET", f"/live/{site.name}?{assign(token='third-secret')}") as stream:
        assert stream.status_code == 200
    assert site.read_session("token") == "third-secret"
    wait_until(lambda: "'token'" in site.server.output)
    (line,) = [line for line in site.server.lines if "'token'" in line]
    assert "stored" in line
    assert "secret" not in line


@on(*SITES, *CACHE_SITES)
def test_a_poll_discards_numbers_and_times(site):
    site.visit(assign(seen=1.5, requests=1))
    for values in {"seen": time.time()}, {"requests": 2}, {"seen": "2030-01-02T03:04:05Z"}:
        assert "set-cookie" not in site.poll(assign(**values)).headers
    assert site.read_session("seen") == "1.5"
    wait_until(lambda: "'requests'" in site.server.output)
    (line,) = [line for line in site.server.lines if "'seen'" in line]
    assert "discarded" in line


@on(*SITES, *CACHE_SITES)
def test_a_refresh_stores_a_number_but_no_time(site):
    assert "set-cookie" not in site.visit(assign(active=time.time()), REFRESH).headers
    assert site.read_session("active") == "None"
    site.visit(assign(last_read=7), REFRESH)
    assert site.read_session("last_read") == "7"


@on(*SITES, *CACHE_SITES)
def test_a_refused_poll_stores_its_logout(site):
    assert site.poll("remove=user&private").status_code == 403
    assert site.read_session("user") == "None"


@on(*SITES, "django-wsgi SESSIONS=cache GUARD=1")
def test_a_poll_with_a_timestamp_restores_no_old_token(site):
    site.visit(assign(token="old"))
    with site.in_flight(lambda: site.poll(assign(polled=time.time()))):
        site.get(f"/pages/other?{assign(token='new')}")
    assert site.read_session("token") == "new"


@on("django-wsgi SESSIONS=stored", "litestar SESSIONS=stored", *CACHE_SITES)
def test_a_poll_with_a_new_token_restores_no_deleted_session(site):
    with site.in_flight(lambda: site.poll(assign(token="new"))):
        site.get("/do/logout/ann")
    assert site.read_session("user") == "None"


@on("litestar")
def test_a_poll_stores_a_frozendict_as_the_session(site):
    site.cookies.clear()
    site.poll("frozen=1")
    assert site.read_session("token") == "frozen"


@on(*DJANGO_SITES)
def test_a_write_in_middleware_is_stored_except_for_a_script(site):
    site.poll("early=poll")
    assert site.read_session("early") == "poll"
    site.visit("early=refresh", REFRESH)
    assert site.read_session("early") == "refresh"
    assert "set-cookie" not in site.get("/blocks/live.js?early=script").headers
    assert site.read_session("early") == "refresh"


@on("django-wsgi", "django-wsgi SESSIONS=stored")
def test_a_busy_gateway_costs_no_token(site):
    assert site.poll("busy&" + assign(token="new")).status_code == 503
    assert site.read_session("token") == "new"


@on(*DJANGO_SITES)
def test_is_empty_reflects_the_session_contents(site, request):
    before_view, after_view = site.visit("", REFRESH).headers["is-empty"].split()
    assert before_view == "False"
    assert after_view == "False" or "GUARD" not in request.node.name
    assert site.poll().headers["is-empty"] == "False False"


@on(*[f"{framework} RENEWS=1" for framework in FRAMEWORKS])
def test_renew_sessions(site):
    refresh = site.visit("touch", REFRESH)
    assert "set-cookie" in refresh.headers
    assert "set-cookie" not in site.get(re.search(r'src="(.*?)"', refresh.text)[1]).headers


@on("django-wsgi", "flask")
def test_a_refresh_varies_by_cookie(site):
    assert "Cookie" in site.visit("", REFRESH).headers["vary"]


@on("django-wsgi SESSIONS=stored", "django-asgi SESSIONS=stored GUARD=1")
def test_a_stored_session_keeps_its_expiry(site):
    path = f"/do/expiry/{site.cookies['sessionid']}"
    before = httpx.get(site.server + path).text
    site.visit("touch&expire", REFRESH)
    site.poll()
    assert httpx.get(site.server + path).text == before


@on("django-asgi SESSIONS=stored GUARD=1")
def test_the_middleware_covers_a_redirect(site):
    site.cookies.clear()
    dead = {"Cookie": "sessionid=" + "x" * 32}
    assert "set-cookie" in site.visit("private", dead).headers
    response = site.visit("private", dead | REFRESH)
    assert response.is_redirect
    assert "set-cookie" not in response.headers


@on(*SITES)
def test_an_assignment_of_the_old_value_undoes_no_change(site):
    with site.in_flight(lambda: site.visit("touch", REFRESH)):
        site.get("/do/note/new")
    assert site.read_session("note") == "new"


@on(*DJANGO_SITES)
def test_a_refresh_stores_a_change_in_place(site):
    site.visit("append=a", REFRESH)
    assert site.read_session("list") == "['a']"


@on("django-asgi SESSIONS=stored")
def test_an_async_view_can_be_refreshed(site):
    assert "set-cookie" not in site.get("/async/a", headers=REFRESH).raise_for_status().headers
    site.get("/async/a?store=new", headers=REFRESH).raise_for_status()
    assert site.read_session("note") == "new"


@on("django-wsgi SESSIONS=stored", "django-asgi SESSIONS=stored")
def test_a_poll_sends_a_new_session_key(site):
    assert "sessionid" in site.poll("cycle").cookies
    assert site.read_session("user") == "ann"


@on("django-asgi SESSIONS=stored")
def test_a_post_that_streams_stores_its_session(site):
    site.post(f"/live/{site.name}?tidegate_poll=1")
    assert site.read_session("note") == "posted"


@on("django-asgi")
def test_reauthorize_before_the_call_of_stream_is_logged(site):
    site.poll("reauthorize")
    wait_until(lambda: "user.seen with reauthorize" in site.server.output)


@on("django-wsgi", "django-asgi")
def test_a_refresh_sends_only_a_new_csrf_cookie(site):
    assert "csrftoken" in site.visit("form=1", REFRESH).cookies
    assert "csrftoken" not in site.visit("form=1", REFRESH).cookies
    assert "csrftoken" in site.visit("form=1").cookies


@on("django-wsgi SESSIONS=stored CSRF_USE_SESSIONS=1")
def test_a_refresh_stores_the_csrf_token_of_a_new_form(site):
    site.visit("form=1", REFRESH)
    assert site.read_session("_csrftoken") != "None"


@on(*FRAMEWORKS)
def test_only_the_refreshes_of_a_known_page_can_hide_events(site):
    with site.expect_marks(1, 1, 2, None, None, 1, 1):
        site.visit("count", ECHO)  # this address has not rendered a block yet
        site.visit("count", REFRESH)
        site.visit("count", ECHO)
        site.visit("count")
        site.post(f"/pages/{site.name}?count", headers=ECHO)
        for _ in range(2):
            site.get(f"/do/write/{site.name}", headers=ECHO | {"Accept": "text/event-stream"})


@on("flask", "fastapi")
def test_a_direct_publish_is_marked(site):
    site.name = f"direct{site.name}"
    with site.expect_marks(None, 1, None):
        site.visit("count")
        site.visit("count", REFRESH)
        site.visit("count")


@on(*FRAMEWORKS)
def test_a_loop_is_logged_once_per_route(site):
    for site.name in uuid.uuid4().hex, uuid.uuid4().hex:
        for _ in range(3):
            site.visit("count", ECHO)
    wait_until(lambda: "A refresh of /pages/" in site.server.output)
    (line,) = [line for line in site.server.lines if "A refresh of" in line]
    assert "ignore=" in line


@on(*FRAMEWORKS)
def test_the_events_of_a_poll_are_marked(site):
    site.poll("count")  # Django learns here that the view is a stream
    wait_until(lambda: '"position":""' not in site.poll().text)
    with site.expect_marks(2, None):
        site.poll("count")
        site.get(f"/do/write/{site.name}")
    wait_until(lambda: "the opening of a stream at /live/" in site.server.output)


@on(*FRAMEWORKS, "flask DEBUG=1", "django-wsgi DEBUG=1")
def test_only_a_plain_get_has_a_stamp(site, request):
    def has_stamp(response):
        comment = response.text.partition("<!--tidegate-html ")[2].partition("-->")[0]
        return comment.split(" ")[3] != ""

    is_debug = "DEBUG" in request.node.name
    assert has_stamp(site.visit()) != is_debug
    assert not has_stamp(site.visit("", {"HX-Request": "true"}))
    assert not has_stamp(site.post(f"/pages/{site.name}"))


@on(*FRAMEWORKS)
def test_a_page_tells_the_servers_time(site, request):
    visit, refresh = site.visit(), site.visit("", {"Tidegate-Refresh": "1"})
    for response in visit, refresh:
        comment = response.text.partition("<!--tidegate-html ")[2].partition("-->")[0]
        assert comment.split(" ")[5] != ""
    assert "Server-Timing" not in visit.headers
    if "django" not in request.node.name:
        assert float(refresh.headers["Server-Timing"].removeprefix("tidegate;dur=")) > 0
