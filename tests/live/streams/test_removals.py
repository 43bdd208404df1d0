"""Reauthorizing events that come while a request is in middleware, or waits for its login."""

import asyncio
import copy
import json
import shutil
import sys
import time
import uuid
from contextlib import ExitStack, chdir, closing, contextmanager
from http.client import HTTPConnection
from itertools import islice
from unittest import mock
from urllib.parse import urlencode, urlsplit

import flask
import pytest
import sqlalchemy as sa
from fastapi import FastAPI
from starlette.middleware import Middleware
from starlette.middleware.errors import ServerErrorMiddleware
from starlette.middleware.trustedhost import TrustedHostMiddleware
from starlette.testclient import TestClient
from werkzeug.middleware.proxy_fix import ProxyFix
from werkzeug.test import Client

from tests.live import member_site
from tests.live.helpers import on_sqlite
from tests.support.servers import serve_app, serve_command, wait_until
from tidegate import Live
from tidegate.gateway import Publishable
from tidegate.gateway.publish.reauthorization import ARRIVAL
from tidegate.live.asgi.login_queue import wait_for_login_turn
from tidegate.live.flask import arrivals

TURNS = {"starlette": 40, "fastapi": 16, "litestar": 4, "django_asgi": 8}
FRAMEWORKS = [*TURNS, "django_wsgi", "flask"]


class Visitor:
    """Sends requests without waiting for their responses."""

    def __init__(self, url, stack):
        self._address = urlsplit(str(url)).netloc
        self._stack = stack

    def send(self, path="/live", **query):
        connection = self._stack.enter_context(closing(HTTPConnection(self._address, timeout=60)))
        headers = {"Accept": "text/event-stream"}
        connection.request("GET", f"{path}?{urlencode(query)}", headers=headers)
        return connection

    def do(self, user="", steps=""):
        with closing(self.send("/do", user=user, before=steps)) as connection:
            return json.load(connection.getresponse())

    def wait_for(self, state, user, count=1):
        wait_until(lambda: self.do()[state].count(user) == count, 60, pause=0.02)

    def receives(self, connection, user):
        """Return whether the stream delivers an event that is published after its head."""
        response = self._stack.enter_context(connection.getresponse())
        assert response.status == 200
        self.do(user, "say")
        return any(b'"said"' in line for line in response)


@contextmanager
def serve_site(framework, folder):
    command = sys.executable, shutil.copy(member_site.__file__, folder), framework
    with ExitStack() as stack:
        with chdir(folder):
            url = stack.enter_context(serve_command(*command, alive="/do"))
        yield url


def define_site(framework):
    """Return a fixture, so that each site starts once in any order of the tests."""

    @pytest.fixture(scope="module")
    def site(tmp_path_factory):
        with serve_site(framework, tmp_path_factory.mktemp(framework)) as url, ExitStack() as stack:
            visitor = Visitor(url, stack)
            # Under WSGI, the first stream starts the service, and polls if that is slow.
            wait_until(lambda: visitor.receives(visitor.send(user="first"), "first"), 60)
            yield url

    return site


globals().update({f"{framework}_site": define_site(framework) for framework in FRAMEWORKS})


@pytest.fixture
def visitor(request, framework):
    with ExitStack() as stack:
        yield Visitor(request.getfixturevalue(f"{framework}_site"), stack)


def create_user(visitor, *, is_followed=False):
    """A node knows the events of a followed channel, and reads the history of a new channel."""
    user = uuid.uuid4().hex
    if is_followed:
        assert visitor.receives(visitor.send(user=user), user)
    return user


@pytest.mark.parametrize("framework", ["starlette", "fastapi", "litestar", "flask"])
@pytest.mark.parametrize("is_followed", [False, True])
def test_a_write_of_its_own_middleware_does_not_end_a_stream(visitor, is_followed):
    user = create_user(visitor, is_followed=is_followed)
    stream = visitor.send(user=user, before="save publish hold")
    visitor.wait_for("held", user)
    visitor.do(user, "pause release")
    assert visitor.receives(stream, user)


@pytest.mark.parametrize("framework", ["django_asgi", "django_wsgi"])
def test_a_write_of_middleware_around_django_does_not_end_a_stream(visitor):
    user = create_user(visitor)
    assert visitor.receives(visitor.send(user=user, outside="save pause"), user)


@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.parametrize("is_followed", [False, True])
def test_a_removal_during_middleware_ends_the_stream(visitor, is_followed):
    for steps in "hold", "save hold", "hold save publish pause":
        user = create_user(visitor, is_followed=is_followed)
        stream = visitor.send(user=user, before=steps)
        visitor.wait_for("held", user)
        visitor.do(user, "save say pause release")
        assert not visitor.receives(stream, user), steps
    assert visitor.receives(visitor.send(user=user), user)


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_many_events_after_the_nodes_subscribe_end_no_stream(visitor):
    user = create_user(visitor)
    visitor.do(user, "say pause")
    stream = visitor.send(user=user, before="hold")
    visitor.wait_for("held", user)
    with visitor.send(user=user).getresponse() as first:
        visitor.do(user, "say " * 260)
        events = (line for line in first if line.startswith(b"data:") and b'"said"' in line)
        assert len(list(islice(events, 260))) == 260
        visitor.do(user, "release")
        assert visitor.receives(stream, user)


@pytest.mark.parametrize("framework", TURNS)
def test_the_newest_request_logs_in_first_and_an_outdated_request_ends(visitor, framework):
    slow, user = create_user(visitor), create_user(visitor)
    for _ in range(TURNS[framework]):
        visitor.send(user=slow, login="hold")
    try:
        visitor.wait_for("held", slow, TURNS[framework])
        older = visitor.send(user=user, login="hold")
        visitor.wait_for("arrived", user)
        visitor.do(user, "save pause")
        newer = visitor.send(user=user)
        visitor.wait_for("arrived", user, 2)
        visitor.do(slow, "release")
        visitor.wait_for("held", user)
        assert visitor.receives(newer, user)  # although the older request now has the free turn
        visitor.do(user, "release")
        assert not visitor.receives(older, user)
    finally:
        visitor.do(slow, "release " * TURNS[framework])


@pytest.mark.parametrize("framework", ["django_wsgi", "flask"])
def test_a_new_request_does_not_wait_for_outdated_requests_under_wsgi(visitor):
    user = create_user(visitor)
    crowd = [visitor.send(user=user, login="hold") for _ in range(10)]
    visitor.wait_for("held", user, len(crowd))
    visitor.do(user, "save pause")
    assert visitor.receives(visitor.send(user=user), user)
    visitor.do(user, "release " * len(crowd))
    assert not any(visitor.receives(stream, user) for stream in crowd)


@pytest.mark.parametrize("framework", ["flask", "mounted"])
def test_the_first_request_is_covered(framework, tmp_path):
    with serve_site(framework, tmp_path) as url, ExitStack() as stack:
        visitor = Visitor(url, stack)
        stream = visitor.send(user="ann", before="hold")
        visitor.wait_for("held", "ann")
        visitor.do("ann", "publish pause release")
        assert not visitor.receives(stream, "ann")


def opens(connection):
    with connection.getresponse() as response:
        assert response.status == 200
        return any(b"stream_open" in line for line in response)


@on_sqlite
@pytest.mark.parametrize("is_followed", [False, True])
def test_its_own_write_ends_a_stream_if_it_commits_during_the_login(live, engine, is_followed):
    """Middleware may find that a membership has expired, after it has loaded that."""
    app, connection = FastAPI(), engine.connect()

    @app.middleware("http")
    async def expire(request, call_next):
        if request.query_params:
            live.publish(connection, "user:1", "left", reauthorize=True)
        return await call_next(request)

    @live.channels(app)
    def channels(expires: bool = False):
        if expires:
            time.sleep(0.01)
            connection.commit()
            wait_until(lambda: live.gateway.sync.channel("user:1").position, 60)
            time.sleep(0.1)
        return ["user:1"]

    with connection, serve_app(app) as url, ExitStack() as stack:
        visitor = Visitor(url, stack)
        if is_followed:
            assert opens(visitor.send())
        assert not opens(visitor.send(expires=1))


@on_sqlite
def test_a_crowd_recovers_if_each_wait_has_too_many_events_to_check(engine, live):
    live = Live(engine, metadata=sa.MetaData(), unsubscribe_delay=0)
    app, rooms, gate, arrived = FastAPI(), ["room:1", "room:2"], asyncio.Semaphore(0), []

    @app.middleware("http")
    async def wait(request, call_next):
        arrived.append(request)
        await gate.acquire()
        return await call_next(request)

    live.channels(app)(lambda: ["quiet", *rooms])

    def connect_crowd():
        arrived.clear()
        crowd = [visitor.send() for _ in range(20)]
        wait_until(lambda: len(arrived) == len(crowd))
        events = [Publishable(channel=room, type="said") for room in rooms * 300]
        url.call(lambda: live.gateway.publish_many(events))
        for _ in crowd:
            url.call(gate.release)
        return [opens(stream) for stream in crowd]

    with serve_app(app) as url, ExitStack() as stack:
        visitor = Visitor(url, stack)
        assert not any(connect_crowd())
        wait_until(lambda: live.gateway.node._hub.get("quiet") is None)  # it has unsubscribed
        assert live.gateway.sync.channel(rooms[0]).subscribers == 0
        assert all(connect_crowd())


def test_flasks_middleware_keeps_its_attributes():
    app = flask.Flask(__name__)
    app.wsgi_app = middleware = ProxyFix(app.wsgi_app, x_for=2)
    Live(sa.create_engine("sqlite://"), wsgi_push=True).channels(app)(lambda: None)
    app.wsgi_app.x_for += 1
    assert middleware.x_for == 3
    assert isinstance(app.wsgi_app, ProxyFix)
    assert app.test_client().get("/live").status_code == 403


@pytest.mark.parametrize("has_middleware", [False, True])
def test_flasks_current_app_can_stand_for_the_application(has_middleware):
    app = flask.Flask(__name__)
    if has_middleware:
        app.wsgi_app = ProxyFix(app.wsgi_app)
    with app.app_context():
        Live(sa.create_engine("sqlite://"), wsgi_push=True).channels(flask.current_app)(
            lambda: None
        )
    assert app.test_client().get("/live").status_code == 403


def test_flask_can_be_instrumented_later():
    app = flask.Flask(__name__)
    Live(sa.create_engine("sqlite://"), wsgi_push=True).channels(app)(lambda: None)
    original = flask.Flask.wsgi_app
    with mock.patch.object(flask.Flask, "wsgi_app", autospec=True, side_effect=original) as traced:
        assert app.test_client().get("/live").status_code == 403
    traced.assert_called_once()


def test_an_unhashable_application_can_be_instrumented_later():
    class Application(FastAPI):
        __hash__ = None  # as in a dataclass

    app = Application()
    Live(sa.create_engine("sqlite://")).channels(app)(lambda: None)
    with mock.patch.object(FastAPI, "build_middleware_stack") as traced:
        traced.return_value = ServerErrorMiddleware(app.router)
        assert app.build_middleware_stack() is traced.return_value


def test_an_application_may_replace_its_middleware_as_it_builds_the_stack():
    class Application(FastAPI):
        def build_middleware_stack(self):
            self.user_middleware = []
            return super().build_middleware_stack()

    app = Application()
    Live(sa.create_engine("sqlite://")).channels(app)(lambda: None)
    assert callable(app.build_middleware_stack())


def test_an_application_sees_only_its_own_middleware_as_it_builds_the_stack():
    class Application(FastAPI):
        def build_middleware_stack(self):
            if not self.user_middleware:
                self.add_middleware(TrustedHostMiddleware, allowed_hosts=["localhost"])
            return super().build_middleware_stack()

    app = Application()
    Live(sa.create_engine("sqlite://")).channels(app)(lambda: None)
    assert TestClient(app).get("/").status_code == 400


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_request_is_noted_before_the_middleware_of_any_stack(is_wrapped):
    noted = []

    def check(inner):
        async def middleware(scope, receive, send):
            noted.append(ARRIVAL in scope)
            await inner(scope, receive, send)

        return middleware

    class Application(FastAPI):
        def build_middleware_stack(self):
            stack = super().build_middleware_stack()
            return check(stack) if is_wrapped else stack

    app = Application(middleware=[Middleware(check)])
    Live(sa.create_engine("sqlite://")).channels(app)(lambda: None)
    assert TestClient(app).get("/").status_code == 404
    assert set(noted) == {True}


def test_a_copy_of_an_application_runs_its_own_middleware():
    app = FastAPI()
    Live(sa.create_engine("sqlite://")).channels(app)(lambda: None)
    guarded = copy.copy(app)
    guarded.user_middleware = [Middleware(TrustedHostMiddleware, allowed_hosts=["localhost"])]
    assert TestClient(copy.copy(guarded)).get("/").status_code == 400
    assert TestClient(guarded).get("/").status_code == 400
    assert TestClient(app).get("/").status_code == 404


class SlottedFlask(flask.Flask):
    __slots__ = ("tenant",)


@pytest.mark.parametrize("kind", [flask.Flask, SlottedFlask])
def test_a_copy_of_a_flask_application_runs_its_own_login(kind):
    app = kind(__name__)
    app.tenant = "shop"
    Live(sa.create_engine("sqlite://"), wsgi_push=True).channels(app)(lambda: None)
    guarded = copy.copy(app)
    guarded.before_request_funcs = {None: [lambda: ("", 401)]}
    assert guarded.tenant == "shop"
    assert guarded.test_client().get("/").status_code == 401
    assert app.test_client().get("/").status_code == 404


@pytest.mark.parametrize("is_added_later", [False, True])
def test_a_copy_of_a_flask_application_keeps_the_middleware(is_added_later):
    app = flask.Flask(__name__)
    app.get("/", endpoint="scheme")(lambda: flask.request.scheme)
    if not is_added_later:
        app.wsgi_app = ProxyFix(app.wsgi_app)
    Live(sa.create_engine("sqlite://"), wsgi_push=True).channels(app)(lambda: None)
    if is_added_later:
        app.wsgi_app = ProxyFix(app.wsgi_app)
    response = copy.copy(app).test_client().get("/", headers={"X-Forwarded-Proto": "https"})
    assert response.text == "https"


class TracingProxy:
    """Reports the class of what it wraps, as the wrappers of monitoring agents do."""

    def __init__(self, wrapped):
        self.__wrapped__ = wrapped

    @property
    def __class__(self):
        return self.__wrapped__.__class__

    def __call__(self, environ, start_response):
        return self.__wrapped__(environ, start_response)


@pytest.mark.parametrize("middleware", [ProxyFix, TracingProxy])
def test_flask_backdates_only_the_first_request_behind_later_middleware(middleware):
    app = flask.Flask(__name__)
    Live(sa.create_engine("sqlite://"), wsgi_push=True).channels(app)(lambda: None)
    app.get("/", endpoint="arrival")(lambda: [flask.request.environ[ARRIVAL].at])
    app.wsgi_app = middleware(app.wsgi_app)
    earliest = app.test_client().get("/").json
    time.sleep(0.02)  # for a coarse clock
    assert app.test_client().get("/").json > earliest


def test_flask_stops_backdating_requests_that_bypass_later_middleware(monkeypatch):
    app = flask.Flask(__name__)
    Live(sa.create_engine("sqlite://"), wsgi_push=True).channels(app)(lambda: None)
    app.get("/", endpoint="arrival")(lambda: [flask.request.environ[ARRIVAL].at])
    client = Client(app.wsgi_app)
    app.wsgi_app = ProxyFix(app.wsgi_app)
    earliest = client.get("/").json
    time.sleep(0.02)  # for a coarse clock
    assert client.get("/").json == earliest
    monkeypatch.setattr(arrivals, "_DOUBT_SECONDS", 0)
    assert client.get("/").json > earliest


@pytest.mark.parametrize("is_granted", [False, True])
async def test_a_cancelled_request_passes_its_turn_on(is_granted):
    with ExitStack() as first, ExitStack() as others:
        await wait_for_login_turn({}, first, 1)
        older = asyncio.create_task(wait_for_login_turn({}, others, 1))
        newer = asyncio.create_task(wait_for_login_turn({}, others, 1))
        await asyncio.sleep(0)
        if is_granted:
            first.close()
        newer.cancel()
        first.close()
        assert await asyncio.wait_for(older, 10) is None
        assert newer.cancelled()


@pytest.mark.parametrize(
    ("overdue_seconds", "expected"), [(600, [4, 3, 2, 1, 0]), (0, [4, 0, 3, 1, 2])]
)
async def test_overdue_requests_get_every_second_turn(overdue_seconds, expected, monkeypatch):
    monkeypatch.setattr("tidegate.live.asgi.login_queue._OVERDUE_SECONDS", overdue_seconds)
    served = []

    async def log_in(number):
        with ExitStack() as turn:
            assert await wait_for_login_turn({}, turn, 1) is None
            served.append(number)

    for _ in range(2):  # each queue begins with its newest request
        with ExitStack() as first:
            await wait_for_login_turn({}, first, 1)
            requests = [asyncio.create_task(log_in(number)) for number in range(5)]
            await asyncio.sleep(0)
        await asyncio.gather(*requests)
    assert served == expected * 2


@on_sqlite
def test_a_write_outside_the_requests_context_logs_its_loop(live, caplog):
    app = FastAPI()

    def publish():
        live.gateway.sync.publish("user:1", "seen", reauthorize=True)
        position = live.gateway.sync.channel("user:1").position
        wait_until(lambda: has_received(position))  # or the stream opens before it ends

    def has_received(position):
        channel = live.gateway.node._hub.get("user:1")
        return channel is None or channel.chain.head >= position

    @app.middleware("http")
    async def write(request, call_next):
        if "crowd" in request.query_params:
            await crowd.wait()
        if request.query_params:
            await asyncio.get_running_loop().run_in_executor(None, publish)
        return await call_next(request)

    @live.channels(app)
    def channels(login: bool = False):
        if login:
            publish()
        return ["user:1"]

    crowd = asyncio.Barrier(5)
    with serve_app(app) as url, ExitStack() as stack:
        visitor = Visitor(url, stack)
        for _ in range(5):
            streams = [visitor.send(crowd=1) for _ in range(crowd.parties)]
            assert not any(map(opens, streams))
            wait_until(lambda: opens(visitor.send()))
        assert not any(opens(visitor.send(login=1)) for _ in range(5))  # has its own warning
        assert "ended as it opened" not in caplog.text
        for _ in range(2):
            assert not any(opens(visitor.send(alone=1)) for _ in range(5))
            wait_until(lambda: opens(visitor.send()))
        assert caplog.text.count("ended as it opened") == 1


@on_sqlite
def test_a_relay_that_drops_the_requests_id_logs_its_loop(live, engine, caplog, monkeypatch):
    app = FastAPI()

    def save(channel):
        with engine.begin() as connection:
            live.publish(connection, channel, "seen", reauthorize=True)
        wait_until(lambda: live.gateway.sync.channel(channel).position, 60)
        time.sleep(0.1)  # the event's millisecond ends

    @app.middleware("http")
    async def write(request, call_next):
        await asyncio.to_thread(save, f"user:{request.query_params['user']}")
        return await call_next(request)

    live.channels(app)(lambda user: [f"user:{user}"])
    monkeypatch.setattr("tidegate.gateway.publish.side_effects._LOOP_ATTEMPTS", 1)
    with serve_app(app) as url, ExitStack() as stack:
        visitor = Visitor(url, stack)
        assert opens(visitor.send(user="ann"))
        assert "upgrade all relays" not in caplog.text
        # Like the relay of 0.10.0, it now misses the header.
        monkeypatch.setattr("tidegate.events.transports.live.REQUEST_ID", "unknown")
        assert not opens(visitor.send(user="bob"))
        assert "upgrade all relays" in caplog.text


@on_sqlite
def test_a_node_leaves_a_busy_channel_if_no_client_reconnects(live, monkeypatch):
    monkeypatch.setattr("tidegate.gateway.node.local._KEEP_SECONDS", 0.1)
    app = FastAPI()

    @live.channels(app)
    async def channels():
        await live.gateway.publish_many([Publishable(channel="room", type="said")] * 300)
        return ["room"]

    with serve_app(app) as url, ExitStack() as stack:
        assert not opens(Visitor(url, stack).send())
        wait_until(lambda: live.gateway.node._hub.get("room") is None)
