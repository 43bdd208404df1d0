"""A logout ends the streams of its user, and a block's stream ends with its signature."""

import json
import sqlite3
import threading
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from tests.django_live.project import find_stream, log_in, post

pytestmark = [pytest.mark.server, pytest.mark.timeout(600)]

VIEWS = """
import sys, threading
from django.contrib import auth
from django.contrib.auth.decorators import login_required
from django.db import transaction
from django.http import HttpResponse
from tidegate.django import publish, stream
from tidegate.django.runs import get_runs
from tidegate.gateway import Grant

reached, released = threading.Event(), threading.Event()

def pause():
    reached.set()
    released.wait(60)

def delay_logout(request, **_):
    if "slow" in request.GET:
        pause()

auth.user_logged_out.connect(delay_logout)

@transaction.non_atomic_requests
def gate(request, step):
    reached.wait(60) if step == "wait" else released.set()
    return HttpResponse()

@transaction.non_atomic_requests
def leave(request):
    auth.logout(request)
    return HttpResponse()

@transaction.non_atomic_requests
async def leave_async(request):
    await auth.alogout(request)
    return HttpResponse()

@transaction.non_atomic_requests
def delete_account(request):
    request.user.delete()
    auth.logout(request)
    return HttpResponse()

@transaction.non_atomic_requests
def flush(request):
    request.session.flush()
    return HttpResponse()

@transaction.non_atomic_requests
async def flush_async(request):
    await request.session.aflush()
    return HttpResponse()

def switch(request):
    auth.login(request, auth.get_user_model().objects.get(username="bob"))
    return HttpResponse()

def clear_expired(request):
    from django.contrib.sessions.backends.db import SessionStore
    old = SessionStore()
    old.update(dict(request.session))
    old.set_expiry(-60)
    old.create()
    SessionStore.clear_expired()
    return HttpResponse()

def say(request):
    for channel in "news", "user:1":
        publish(channel, "said")
    return HttpResponse()

@transaction.non_atomic_requests
@login_required
def news(request):
    if "slow" in request.GET:
        pause()
    return stream(request, Grant(user=request.user.username, subscribe=["news"]))

@transaction.non_atomic_requests
async def answers(request):
    from tidegate.integrations import ai_sdk
    from tidegate.integrations.django import DeferredResponse
    response = await ai_sdk.follow(await get_runs(request), request, "chat", user="shared")
    return DeferredResponse(response, request)

@transaction.non_atomic_requests
async def ask(request):
    await (await get_runs(request)).start("chat", ["answer"], user="shared")
    return HttpResponse()

def is_loaded(request):
    return HttpResponse(str("tidegate.live.service" in sys.modules))

urlpatterns[:0] = [
    path("gate/<step>", gate), path("leave", leave), path("leave/async", leave_async),
    path("say", say), path("news", news), path("is_loaded", is_loaded),
    path("answers", answers), path("ask", ask), path("clear_expired", clear_expired),
    path("flush", flush), path("flush/async", flush_async), path("switch", switch),
    path("delete_account", delete_account),
]
"""


@pytest.fixture
def serve(create_project):
    """Returns a function that starts a server, and yields the clients of Ada and Bob."""

    @contextmanager
    def serve(server="asgi", settings="", database="sqlite", *, has_runs=False):
        project = create_project(database)
        project.set_up()
        project.configure(settings)
        with Path("urls.py").open("a") as urls:
            urls.write(VIEWS)
        if has_runs:
            asgi = Path("asgi.py")
            asgi.write_text(asgi.read_text().replace("django.core.asgi", "tidegate.django.asgi"))
        with project.serve(server) as url, log_in(url, "ada") as ada, log_in(url, "bob") as bob:
            ada.project = project
            yield ada, bob

    return serve


@contextmanager
def follow(client, path="/news", base_url=""):
    """Yield the frames after `stream_open`. Under WSGI, the first requests can be polls."""
    for _ in range(100):
        headers = {"Accept": "text/event-stream"}
        with client.stream("GET", f"{base_url}{path}", headers=headers) as response:
            lines = response.iter_lines()
            frames = (json.loads(line[5:]) for line in lines if line.startswith("data:"))
            if response.status_code != 503 and "content-length" not in response.headers:
                next(frames, None)
                yield frames
                return
    raise AssertionError("no stream has opened")


def keeps_reading(frames, sender):
    for _ in range(50):  # the first events may overtake the logout
        sender.get("/say").raise_for_status()
        if not any(frame["type"] == "said" for frame in frames):
            return False
    return True


@pytest.mark.parametrize(
    ("server", "settings"),
    [
        ("asgi", ""),
        ("runserver", "TIDEGATE = {'BROKER': 'memory:'}"),
        ("wsgi", "TIDEGATE = {'WSGI_PUSH': True}"),
    ],
)
def test_a_logout_ends_only_the_streams_of_its_user(serve, server, settings):
    with serve(server, settings) as (ada, bob), ExitStack() as streams:
        own = streams.enter_context(follow(ada))
        block = streams.enter_context(follow(ada, find_stream(ada)))
        other = streams.enter_context(follow(bob))
        assert post(ada, "/logout") == 302
        assert not keeps_reading(own, bob)
        assert not keeps_reading(block, bob)
        assert keeps_reading(other, bob)


@pytest.mark.parametrize("path", ["/flush", "/flush/async", "/switch"])
def test_the_end_of_a_session_ends_the_streams_of_its_user(serve, path):
    with serve() as (ada, bob), follow(ada) as own, follow(bob) as other:
        ada.get("/clear_expired").raise_for_status()
        assert keeps_reading(own, bob)
        ada.get(path).raise_for_status()
        assert not keeps_reading(own, bob)
        assert keeps_reading(other, bob)


def test_a_logout_ends_the_streams_of_a_deleted_user(serve):
    settings = "SESSION_ENGINE = 'django.contrib.sessions.backends.signed_cookies'"
    with serve(settings=settings) as (ada, bob), follow(ada) as own, follow(bob) as other:
        ada.get("/delete_account").raise_for_status()
        assert not keeps_reading(own, bob)
        assert keeps_reading(other, bob)


def test_an_async_logout_reaches_another_process(serve):
    with (
        serve(database="postgres") as (ada, bob),
        ada.project.serve("asgi") as second,
        follow(ada, base_url=second) as frames,
    ):
        ada.get("/leave/async").raise_for_status()
        assert not keeps_reading(frames, bob)


def test_a_tab_that_reconnects_before_the_session_is_flushed(serve):
    with serve() as (ada, bob):
        logout = threading.Thread(target=ada.get, args=["/leave?slow"])
        logout.start()
        bob.get("/gate/wait")
        with follow(bob) as frames:
            assert keeps_reading(frames, bob)  # so every earlier event has been delivered
        with follow(ada) as frames:
            bob.get("/gate/open")
            logout.join()
            assert not keeps_reading(frames, bob)


@pytest.mark.parametrize("is_following", [False, True])
def test_a_logout_between_a_views_check_and_its_stream(serve, is_following):
    def log_out():
        bob.get("/gate/wait")
        ada.get("/leave")
        if is_following:
            keeps_reading(others, bob)
        bob.get("/gate/open")

    with serve() as (ada, bob), ExitStack() as streams:
        if is_following:
            others = streams.enter_context(follow(bob))
        logout = threading.Thread(target=log_out)
        logout.start()
        frames = streams.enter_context(follow(ada, "/news?slow"))
        logout.join()
        assert not keeps_reading(frames, bob)


def test_a_logout_ends_the_followers_of_runs(serve):
    def keeps_following(lines):
        for _ in range(50):
            bob.get("/ask").raise_for_status()
            if not any("runId" in line for line in lines):
                return False
        return True

    with (
        serve(has_runs=True) as (ada, bob),
        ada.stream("GET", "/answers") as own,
        bob.stream("GET", "/answers") as other,
    ):
        assert post(ada, "/logout") == 302
        assert not keeps_following(own.iter_lines())
        assert keeps_following(other.iter_lines())


def test_a_new_login_keeps_its_stream(serve):
    with serve() as (ada, bob):
        with follow(ada) as frames:
            ada.get("/leave").raise_for_status()
            assert not keeps_reading(frames, bob)
        with log_in(ada.base_url, "ada") as again, follow(again) as frames:
            assert keeps_reading(frames, bob)


def test_a_logout_starts_no_gateway_and_needs_no_tables(serve):
    with serve("wsgi") as (ada, bob):
        assert post(ada, "/logout") == 302
        assert bob.get("/is_loaded").text == "False"
        with closing(sqlite3.connect("library.db")) as database:
            for table in "tidegate_outbox", "tidegate_outbox_history", "tidegate_outbox_target":
                assert database.execute(f"SELECT count(*) FROM {table}").fetchall() == [(0,)]
                database.execute(f"DROP TABLE {table}")
        assert post(bob, "/logout") == 302
        assert bob.get("/news").status_code == 302


def test_the_stream_of_a_block_ends_when_its_signature_expires(serve):
    settings = """
import time
from unittest import mock
from django.core import signing
# Signatures last 600 s, and a stream at least 270 s.
mock.patch.object(
    signing.TimestampSigner, "timestamp", lambda _: signing.b62_encode(int(time.time()) - 590)
).start()
"""
    with serve(settings=settings) as (ada, _), follow(ada, find_stream(ada)) as frames:
        assert [frame["data"]["errorKind"] for frame in frames] == ["token_expired"]
