"""Streams of `Live` that have a user, and how a worker shares its streams."""

import time
import weakref
from contextlib import ExitStack, suppress

import httpx
import pytest
from fastapi import APIRouter, Depends, FastAPI, HTTPException, Request
from fastapi.testclient import TestClient
from starlette.applications import Starlette

from tests.live.helpers import next_event, on_sqlite, read_stream
from tests.live.routes import publish, serve
from tests.support.servers import wait_until
from tidegate import Live, Namespace
from tidegate.errors import BrokerUnavailable
from tidegate.gateway import Grant
from tidegate.gateway.streams.limits import StreamLimits
from tidegate.live.streams.grants import to_grant
from tidegate.live.streams.shares import StreamShares
from tidegate.stream.descriptors import RESERVE
from tidegate.stream.opening import OpeningRefused


def build(engine, models, app, choose, **options):
    live = Live(engine, metadata=models.Base.metadata, **options)
    live.channels(app)(choose)
    models.Base.metadata.create_all(engine)
    return live


def read_status(url, **options):
    with httpx.stream("GET", url, timeout=60, **options) as response:
        return response.status_code


@on_sqlite
@pytest.mark.parametrize("framework", [FastAPI, Starlette])
def test_a_named_user_is_limited_listed_disconnected_and_revoked(engine, models, framework):
    rooms, app = ["room:1"], framework()

    def choose(request: Request):
        return Grant(user=int(request.headers["user"]), subscribe=["user:{sub}", *rooms])

    room = Namespace(name="room", presence=True)
    live = build(engine, models, app, choose, namespaces=[room], limits=StreamLimits(per_user=1))
    ada, bob = ({"user": user, "x-forwarded-for": "203.0.113.9"} for user in "12")
    with serve(app) as url, read_stream(f"{url}/live", headers=bob) as other:
        with read_stream(f"{url}/live", headers=ada) as frames:
            assert read_status(f"{url}/live", headers=ada) == 429
            wait_until(lambda: url.call(lambda: live.gateway.presence("room:1")).users == 2, 60)
            rooms[:] = ["room:2"]
            assert url.call(lambda: live.gateway.disconnect(user=1)) == 1
            assert list(frames) == []
        wait_until(lambda: url.call(lambda: live.gateway.presence("room:1")).users == 1, 60)
        with read_stream(f"{url}/live", headers={"user": "1"}) as frames:
            publish(live, engine, "room:2")
            assert next_event(frames) == ("room:2", "said", None)
            assert url.call(lambda: live.gateway.revoke(user=1)) == 1
        assert read_status(f"{url}/live", headers=ada) == 403
        publish(live, engine, "user:2")
        assert next_event(other) == ("user:2", "said", None)


@pytest.mark.parametrize(
    ("user", "name", "message"),
    [
        ("1", "room:*", "pattern"),
        (None, "u:{sub}", "needs a user"),
        ("1:bills", "u:{sub}", "colon"),
    ],
)
def test_a_grant_must_name_its_channels(user, name, message):
    with pytest.raises(ValueError, match=message):
        to_grant(Grant(user=user, subscribe=name))


def test_shares_refuse_the_largest_holders_near_the_limit():
    streams = []
    shares = StreamShares(lambda: RESERVE + 1000 - len(streams))

    def fill(holder):
        with suppress(OpeningRefused):
            while len(streams) < 1000:
                shares.take(holder)
                streams.append(holder)
        return streams.count(holder)

    first, second, third = map(fill, "abc")
    assert 850 < first < 900
    assert first > second > third > 10
    assert all(fill(number) for number in range(12))
    for _ in range(500):
        shares.release(streams.pop(0))
    assert fill("b") > second


@on_sqlite
@pytest.mark.parametrize("named", [True, False])
def test_a_full_worker_keeps_room_for_others(engine, models, monkeypatch, named):
    def choose(user: str, page: int = 0):
        names = [f"user:{user}", "news"]
        if named:
            return Grant(user=user, subscribe=[f"page:{page}"])
        return names[::-1] if page % 2 else names

    def count_left():
        return RESERVE + 20 - len(live.gateway.open_streams)

    monkeypatch.setattr("tidegate.live.service.StreamShares", lambda: StreamShares(count_left))
    live = build(engine, models, app := FastAPI(), choose)
    with serve(app) as url, httpx.Client(timeout=60) as http, ExitStack() as stack:

        def connect(user, page=0):
            stream = http.stream("GET", f"{url}/live", params={"user": user, "page": page})
            return stack.enter_context(stream).status_code

        assert [connect("ada", page) for page in range(20)] == [200] * 18 + [429] * 2
        assert http.get(f"{url}/live?user=ada").headers["connection"] == "close"
        assert connect("bob") == 200
        assert len(live.gateway.open_streams) == 19
        stack.close()
        wait_until(lambda: not live.gateway.open_streams, 60)
        assert connect("ada") == 200


@on_sqlite
def test_too_many_channels_are_refused_with_the_reason(engine, models):
    build(engine, models, app := FastAPI(), lambda: [f"room:{n}" for n in range(201)])
    response = TestClient(app).get("/live")
    assert response.status_code == 400
    assert "201 channels, and the limit is 200" in response.json()["error"]


@on_sqlite
def test_middleware_cannot_make_a_stream_cacheable(engine, models):
    build(engine, models, app := FastAPI(), lambda: ["news"], max_age=0.1)

    @app.middleware("http")
    async def cache_everything(request, call_next):
        response = await call_next(request)
        response.headers["Cache-Control"] = "public, max-age=60"
        return response

    with TestClient(app) as client:
        headers = client.get("/live").headers
    assert (headers["vary"], headers["cdn-cache-control"]) == ("*", "no-store")


@on_sqlite
def test_the_client_is_public_under_nested_routers(engine, models):
    def deny():
        raise HTTPException(401)

    app, inner = FastAPI(), APIRouter(prefix="/items", dependencies=[Depends(deny)])
    build(engine, models, inner, lambda: ["news"])
    outer = APIRouter(prefix="/v1", dependencies=[Depends(deny)])
    outer.include_router(inner, prefix="/my")
    app.include_router(outer, prefix="/api")
    client = TestClient(app)
    assert client.get("/api/v1/my/items/live").status_code == 401
    assert "follow" in client.get("/api/v1/my/items/live/client.js").text
    assert client.head("/api/v1/my/items/live/client.js").status_code == 200


def test_shares_forget_a_holder_without_streams():
    shares, holder = StreamShares(), frozenset({"room:1"})
    reference = weakref.ref(holder)
    shares.take(holder)
    shares.release(holder)
    del holder
    assert reference() is None


@on_sqlite
def test_a_poll_with_expired_credentials_is_refused(engine, models):
    def choose(seconds_left: int):
        return Grant(user="ada", subscribe=["news"], expires=time.time() + seconds_left)

    build(engine, models, app := FastAPI(), choose)
    with TestClient(app) as client:
        assert client.get("/live?tidegate_poll=1&seconds_left=600").status_code == 200
        response = client.get("/live?tidegate_poll=1&seconds_left=-1")
    assert (response.status_code, response.json()["code"]) == (401, "token_expired")


@on_sqlite
def test_a_failed_poll_does_not_use_up_the_users_streams(engine, models, monkeypatch):
    async def fail(channels):
        raise BrokerUnavailable("the connection was lost")

    def choose():
        return Grant(user="ada", subscribe=["news"])

    live = build(engine, models, app := FastAPI(), choose, limits=StreamLimits(per_user=1))
    with TestClient(app, client=("203.0.113.9", 50000)) as client:  # loopback has no limits
        with monkeypatch.context() as outage:
            outage.setattr(live.gateway.node.broker, "heads", fail)
            assert client.get("/live?tidegate_poll=1").status_code == 503
        assert client.get("/live?tidegate_poll=1").status_code == 200


@on_sqlite
def test_a_named_user_has_128_streams_by_default(engine, models):
    build(engine, models, app := FastAPI(), lambda: Grant(user="ada", subscribe=["news"]))
    limits = httpx.Limits(max_connections=None)
    headers = {"x-forwarded-for": "203.0.113.9"}  # loopback has no limits
    with (
        serve(app) as url,
        httpx.Client(headers=headers, limits=limits, timeout=60) as client,
        ExitStack() as stack,
    ):
        streams = [stack.enter_context(client.stream("GET", f"{url}/live")) for _ in range(129)]
        assert [stream.status_code for stream in streams] == [200] * 128 + [429]
