"""`Sessions.stream`: the response of an application's own route."""

import asyncio
import enum
import re
import uuid
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import asynccontextmanager

import httpx
import pytest
from fastapi import FastAPI
from starlette.applications import Starlette
from starlette.background import BackgroundTask
from starlette.requests import Request
from starlette.routing import Route

from tests.stream.driver import Exchange, make_request
from tests.support.servers import serve_app
from tidegate.errors import AccessDenied
from tidegate.sessions import Sessions
from tidegate.sse import Decoder
from tidegate.stream import DetachProtocol


async def steps(*names):
    for name in names:
        yield "step", name


async def read(sessions, cursor=None, *, query="", name="job", **options):
    """Return the exchange once its response has ended, or its replay is complete."""
    headers = [] if cursor is None else [(b"last-event-id", cursor.encode())]
    exchange = Exchange(headers=headers, query=query.encode())
    task = exchange.start(sessions.stream(name, exchange.request, **options))
    if name in sessions and not sessions.get(name).channel.closed:
        await exchange.until(b"replay_complete")
        exchange.disconnect()
    await asyncio.wait_for(task, 20)
    return exchange


def steps_in(body):
    return re.findall(r'"type":"step","data":"(\w+)"', body.decode())


def last_id(body):
    return re.findall(r"^id: (.+)", body.decode(), re.MULTILINE)[-1]


def build_fastapi(sessions, lifespan):
    app = FastAPI(lifespan=lifespan)

    @app.get("/async/{name}")
    async def follow(name: str, request: Request):
        return sessions.stream(name, request)

    @app.get("/def/{name}")
    def follow_in_thread(name: str, request: Request):
        return sessions.stream(name, request)

    return app


def build_starlette(sessions, lifespan):
    def follow_in_thread(request):
        return sessions.stream(request.path_params["name"], request)

    async def follow(request):
        return follow_in_thread(request)

    routes = [Route("/async/{name}", follow), Route("/def/{name}", follow_in_thread)]
    return Starlette(routes=routes, lifespan=lifespan)


def build_litestar(sessions, lifespan):
    import litestar  # `make test` does not install it
    from litestar.types import ASGIApp

    @litestar.get("/async/{name:str}")
    async def follow(request: litestar.Request) -> ASGIApp:
        return sessions.stream(request.path_params["name"], request)

    @litestar.get("/def/{name:str}", sync_to_thread=True)
    def follow_in_thread(request: litestar.Request) -> ASGIApp:
        return sessions.stream(request.path_params["name"], request)

    return litestar.Litestar([follow, follow_in_thread], lifespan=[lifespan], logging_config=None)


@pytest.mark.parametrize("http", ["h11", DetachProtocol], ids=["asgi", "detached"])
@pytest.mark.parametrize(
    "build", [build_fastapi, build_starlette, pytest.param(build_litestar, marks=pytest.mark.slow)]
)
def test_a_route_streams_resumes_and_ends(build, http):
    sessions = Sessions(authorize=lambda _: False)

    @asynccontextmanager
    async def lifespan(_):
        async with sessions:
            await sessions.run("done", steps("a", "b"), close=True)
            await sessions.run("open", steps("a"))
            yield

    with (
        serve_app(build(sessions, lifespan), http=http) as url,
        httpx.Client(base_url=str(url), timeout=20, trust_env=False) as client,
    ):
        epoch = sessions.get("done").channel.epoch
        for kind in ("async", "def"):
            whole = client.get(f"/{kind}/done").content
            assert re.match(rf"retry: \d+\nid: {epoch}-0\n\nid: {epoch}-1\n", whole.decode())
            assert steps_in(whole) == ["a", "b"]
            rest = client.get(f"/{kind}/done", headers={"Last-Event-ID": f"{epoch}-1"})
            assert steps_in(rest.content) == ["b"]
            end = client.get(f"/{kind}/done", headers={"Last-Event-ID": last_id(whole)})
            assert end.status_code == 204
            assert client.get(f"/{kind}/my chat").status_code == 404
            with client.stream("GET", f"/{kind}/open") as response:
                url.call(lambda kind=kind: sessions.get("open").publish("step", f"live_{kind}"))
                assert any(f"live_{kind}" in line for line in response.iter_lines())


@pytest.mark.parametrize("name", ["gone", "my chat", "", "..", "é\ud800", "x" * 9000, 7, None])
async def test_an_unknown_or_invalid_name_is_404(name):
    async with Sessions() as sessions:
        exchange = await read(sessions, name=name)
        assert sessions.list() == []
    assert exchange.status == 404
    assert b"session_not_found" in exchange.body
    assert len(exchange.body) < 1000


@pytest.mark.parametrize("cursor", [None, "0", "1", "other-1", "invalid"])
@pytest.mark.parametrize("loss", ["not kept", "no ring", "no event"])
async def test_a_closed_session_without_history_is_204(loss, cursor):
    async with Sessions(ring_size=0 if loss == "no ring" else 10) as sessions:
        session = sessions.create("job")
        if loss != "no event":
            session.publish("step", "a")
            session.publish("step", "b")
        session.channel.close(keep_history=loss != "not kept")
        assert (await read(sessions, cursor)).status == 204


async def test_an_open_session_without_events_is_streamed():
    async with Sessions() as sessions:
        sessions.create("job")
        assert (await read(sessions)).status == 200


async def test_a_closed_session_is_streamed_until_its_last_event_is_published():
    async with Sessions() as sessions:
        session = sessions.create("job")
        session.publish("step", "a")
        session.channel.publish_threadsafe("step", "b")
        # Another thread cannot publish the waiting event. The loop does, at its next turn.
        with ThreadPoolExecutor() as threads:
            threads.submit(session.channel.close, keep_history=True).result()
        exchange = Exchange(headers=[(b"last-event-id", b"1")])
        assert session.channel.closed
        assert sessions.stream("job", exchange.request).status_code == 200


async def test_a_thread_finds_a_session_that_is_being_replaced():
    lookups = []

    def clock():  # called after the closed session has gone, to create its successor
        if is_replacing and not lookups:
            lookups.append(threads.submit(sessions.stream, "job", make_request()))
            wait(lookups, timeout=0.1)
        return 0.0

    is_replacing = False
    with ThreadPoolExecutor() as threads:
        async with Sessions(clock=clock) as sessions:
            await sessions.run("job", steps("a"), close=True)
            is_replacing = True
            sessions.start("job", steps("b"))
            assert lookups[0].result(20).status_code == 200


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_the_last_id_of_an_earlier_session_causes_a_resync(is_restarted):
    async with Sessions() as sessions:
        await sessions.run("job", steps("a"), close=True)
        cursor = last_id((await read(sessions)).body)
        if is_restarted:
            sessions.delete("job")
        await sessions.run("job", steps("b"), close=True)
        body = (await read(sessions, cursor)).body
    assert b"epoch_reset" in body
    assert steps_in(body) == ["b"]


async def test_the_opening_id_of_a_replacing_session_skips_nothing():
    async with Sessions() as sessions:
        await sessions.run("job", steps("a"), close=True)
        await sessions.run("job", steps("b"), close=True)
        decoder = Decoder()
        opening, _, _ = (await read(sessions)).body.partition(b"\n\n")
        assert decoder.feed(opening + b"\n\n") == []
        assert decoder.last_event_id == f"{sessions.get('job').channel.epoch}-2"
        body = (await read(sessions, decoder.last_event_id)).body
    assert b"state_resync_required" not in body
    assert steps_in(body) == ["b"]


async def test_options_override_the_callback_which_overrides_the_settings():
    def choose(request, name):
        return {"retry_ms": 200, "ids": "plain"} if "short" in request.query_params else {}

    async with Sessions(retry_ms=100, rng=lambda: 0.5, stream_options=choose) as sessions:
        await sessions.run("job", steps("a"), close=True)
        assert (await read(sessions)).body.startswith(b"retry: 100\nid: ")
        assert (await read(sessions, query="short")).body.startswith(b"retry: 200\n\nid: 1\n")
        overridden = await read(sessions, query="short", retry_ms=300, format="raw")
        assert overridden.body.startswith(b"retry: 300\n\n")
        assert b"data: a\n" in overridden.body
        assert (await read(sessions, from_beginning=False)).status == 204


async def test_the_callback_may_deny_a_request():
    def deny(request, name):
        raise AccessDenied(403, "forbidden", f"{name} is not yours")

    async with Sessions(stream_options=deny) as sessions:
        sessions.create("job")
        assert sessions.stream("job", make_request()).status_code == 403


@pytest.mark.parametrize(("name", "status"), [("job", 204), ("gone", 404)])
async def test_a_status_keeps_the_headers_and_the_background_task(name, status):
    ran = []
    headers = {"Access-Control-Allow-Origin": "*"}
    async with Sessions() as sessions:
        sessions.create("job").channel.close()
        task = BackgroundTask(ran.append, name)
        exchange = await read(sessions, name=name, headers=headers, background=task)
    assert (exchange.status, ran) == (status, [name])
    assert exchange.headers["access-control-allow-origin"] == "*"


async def test_max_age_frees_the_slot_of_a_reader_that_never_leaves():
    async with Sessions(max_subscribers=1, max_age=0.05) as sessions:
        sessions.create("job")
        vanished = Exchange()
        await asyncio.wait_for(vanished.start(sessions.stream("job", vanished.request)), 20)
        assert b"replay_complete" in (await read(sessions, max_age=None)).body


async def test_the_cursor_of_a_run_selects_its_answer():
    async with Sessions() as sessions:
        first = sessions.start("job", steps("a"))
        await first.wait()
        sessions.get("job").channel.publish_threadsafe("step", "earlier")
        second = sessions.start("job", steps("b", "c"))
        await second.wait()
        everything = await read(sessions, query=f"lastEventId={first.cursor}")
        answer = await read(sessions, query=f"lastEventId={second.cursor}")
    assert steps_in(everything.body) == ["a", "earlier", "b", "c"]
    assert steps_in(answer.body) == ["b", "c"]


async def test_the_cursor_of_a_replacing_run_causes_no_resync():
    async with Sessions() as sessions:
        await sessions.run("job", steps("a"), close=True)
        run = sessions.start("job", steps("b"), close=True)
        await run.wait()
        body = (await read(sessions, query=f"lastEventId={run.cursor}")).body
    assert b"state_resync_required" not in body
    assert steps_in(body) == ["b"]


@pytest.mark.parametrize(
    ("name", "session_id", "status"),
    [
        (7, "7", 200),
        (uuid.UUID(int=1), "00000000-0000-0000-0000-000000000001", 200),
        (enum.Enum("Job", {"BACKUP": "backup"}, type=str).BACKUP, "backup", 200),
        (None, "None", 404),
    ],
)
async def test_a_typed_route_parameter_names_its_session(name, session_id, status):
    async with Sessions() as sessions:
        await sessions.start(session_id, steps("a"), close=True).wait()
        assert (await read(sessions, name=name)).status == status


@pytest.mark.parametrize("close", [True, False])
async def test_an_invalid_cursor_is_logged_once_with_its_effect(close, caplog):
    async with Sessions() as sessions:
        await sessions.start("job", steps("a"), close=close).wait()
        assert steps_in((await read(sessions, "?")).body) == ["a"]
    assert caplog.messages == ["invalid cursor ignored; sending all events from the beginning: '?'"]
