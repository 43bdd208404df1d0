"""When queries are evaluated, and which result a poll or a late stream gets."""

import functools
import hashlib
import itertools
import threading
import time
from contextlib import ExitStack

import flask
import httpx
import pytest
import sqlalchemy as sa
from fastapi import FastAPI
from litestar import Litestar, Request
from starlette.applications import Starlette

from tests.live.helpers import on_sqlite, read_stream
from tests.queries.query_clients import TIMEOUT, poll, receive, serve
from tests.support.servers import serve_app, wait_until
from tidegate import Live, bind
from tidegate.errors import ConfigError
from tidegate.queries.evaluation import scheduler

pytestmark = on_sqlite


def poll_until(url, value, cursor=""):
    """Return the cursor of the poll that brings a result."""
    responses = []
    wait_until(lambda: responses.append(poll(url, cursor)) or responses[-1][0] == [value], TIMEOUT)
    return responses[-1][1]


def test_functions_take_turns_and_leave_time_between_evaluations(live, monkeypatch):
    app, calls, spans, release = FastAPI(), [], [], threading.Event()
    monkeypatch.setattr(scheduler, "STALL_SECONDS", 1.0)

    @live.query("crowd")
    def personal(user):
        calls.append(user)
        started = time.monotonic()
        time.sleep(0.03)
        spans.append((started, time.monotonic()))
        return release.is_set()

    other = live.query("other")(lambda: len(calls))
    live.channels(app, "/other")(lambda: [bind(other)])
    live.channels(app, "/own/{user}")(lambda user: [bind(personal, user)])
    with serve_app(app) as url, ExitStack() as stack:
        paths = [*(f"own/{user}" for user in range(60)), "other"]
        *crowd, last = [
            stack.enter_context(read_stream(f"{url}/{path}", verify=False)) for path in paths
        ]
        assert not any(map(receive, crowd))
        receive(last)
        release.set()
        spans.clear()
        live.gateway.sync.publish("crowd", "changed")
        wait_until(lambda: spans, TIMEOUT)
        live.gateway.sync.publish("other", "changed")
        assert 60 < receive(last) < 100
        assert [*map(receive, crowd)] == [True] * 60  # none fails for waiting in a queue that moves
    busy, until = 0, 0
    for started, ended in sorted(spans):
        busy, until = busy + max(ended - max(started, until), 0), max(until, ended)
    assert busy < (until - min(spans)[0]) / 2  # a busy machine only lengthens the pauses


def test_blocked_bindings_leave_a_slot_to_another_function(live):
    app, started, release = FastAPI(), [], threading.Event()
    blocked = live.query("crowd")(lambda user: started.append(user) or release.wait(TIMEOUT))
    other = live.query("other")(release.is_set)
    live.channels(app, "/other")(lambda: [bind(other)])
    live.channels(app, "/own/{user}")(lambda user: [bind(blocked, user)])
    with serve_app(app) as url, ExitStack() as stack:
        with read_stream(f"{url}/other") as frames:
            assert receive(frames) is False
        for user in range(5):
            stack.enter_context(read_stream(f"{url}/own/{user}"))
        stack.callback(release.set)
        wait_until(lambda: len(started) >= 3, TIMEOUT)
        with read_stream(f"{url}/other") as frames:
            assert (receive(frames), len(started)) == (False, 3)


def test_a_followed_result_ages_without_a_channel(live):
    app, counter = FastAPI(), itertools.count()
    query = live.query(every=0.1)(lambda: next(counter))
    live.channels(app)(lambda: [bind(query)])
    with serve_app(app) as url:
        with read_stream(f"{url}/live") as frames:
            assert [receive(frames) for _ in range(3)] == [0, 1, 2]
        seen = set()
        wait_until(lambda: seen.update(poll(f"{url}/live")[0]) or len(seen) > 2, TIMEOUT)


def test_a_write_without_an_event_appears_after_max_age(engine):
    with serve(engine, max_age=0.3) as site:
        cursor = poll_until(f"{site.url}/1", 0)
        site.value = "repaired"
        poll_until(f"{site.url}/1", "repaired", cursor)


@pytest.mark.parametrize("every", [None, 0, -1, "60", True, float("nan"), float("inf")])
def test_a_query_needs_a_channel_or_an_interval(live, every):
    with pytest.raises(ConfigError, match="every=60"):
        live.query(every=every)


def test_polls_recover_from_a_failure_without_an_event(engine):
    with serve(engine) as site:
        site.value = lambda: 1 / 0
        wait_until(lambda: ".failed." in poll(f"{site.url}/1")[1], TIMEOUT)
        cursor = poll(f"{site.url}/1")[1]
        site.value = "recovered"
        poll_until(f"{site.url}/1", "recovered", cursor)


@pytest.mark.parametrize("knows_digest", [True, False])
def test_a_poll_never_goes_back_to_another_workers_older_result(engine, knows_digest):
    with serve(engine) as stale:
        poll_until(f"{stale.url}/1", 0)
        stale.value = "repaired"
        with serve(sa.create_engine(f"{engine.url}2", poolclass=sa.NullPool)) as fresh:
            fresh.value = "repaired"
            *cursor, digest, since = poll_until(f"{fresh.url}/1", "repaired").split(".")
        cursor = ".".join([*cursor, digest if knows_digest else "0", since])
        for _ in range(3):
            results, cursor = poll(f"{stale.url}/1", cursor)
            assert results in ([], ["repaired"])
        stale.change("newer")
        poll_until(f"{stale.url}/1", "newer", cursor)


def test_a_poll_never_goes_back_to_a_result_that_was_read_earlier_but_finished_later(engine):
    may_finish = threading.Event()

    def read_slowly():
        may_finish.wait(TIMEOUT)
        return "old"

    other_engine = sa.create_engine(f"{engine.url}2", poolclass=sa.NullPool)
    with serve(engine) as slow, serve(other_engine) as fast:
        slow.value = read_slowly
        try:
            poll(f"{slow.url}/1")
            wait_until(lambda: slow.calls, TIMEOUT)
            slow.value = fast.value = "new"
            cursor = poll_until(f"{fast.url}/1", "new")
        finally:
            may_finish.set()
        wait_until(lambda: poll(f"{slow.url}/1")[0], TIMEOUT)
        results, _ = poll(f"{slow.url}/1", cursor)
        assert results in ([], ["new"])


@pytest.mark.parametrize("change", ["argument", "closure", "decorator"])
def test_a_poll_gets_the_result_of_its_new_binding(engine, change):
    metadata = sa.MetaData()
    live = Live(engine, metadata=metadata, broker="memory:", queries={"timeout": 1})
    metadata.create_all(engine)
    read = live.query("team")(lambda role: role)

    def create_query(role):
        return live.query("team")(lambda: role)

    def decorate(role):
        return functools.wraps(read)(lambda _: role)

    bind_role = {
        "argument": lambda role: bind(read, role),
        "closure": lambda role: bind(create_query(role)),
        "decorator": lambda role: bind(decorate(role), "any"),
    }[change]
    app = FastAPI()
    bindings = {role: bind_role(role) for role in ("admin", "member")}
    roles = ["member"]
    live.channels(app)(lambda: [bindings[roles[-1]]])
    with serve_app(app) as url:
        poll_until(f"{url}/live", "member")
        time.sleep(1.1)  # for one timeout after an event, any other digest causes an evaluation
        roles.append("admin")
        cursor = poll_until(f"{url}/live", "admin")
        roles.append("member")
        poll_until(f"{url}/live", "member", cursor)


def test_another_workers_result_of_the_same_binding_causes_no_evaluation(engine):
    with serve(engine, queries={"timeout": 1}) as site:
        *cursor, hashes, _ = poll_until(f"{site.url}/1", 0).split(".")
        time.sleep(1.1)  # as above
        calls = len(site.calls)
        cursor = ".".join([*cursor, f"z{hashes[1:]}", str(time.time_ns() // 1_000_000)])
        for _ in range(3):
            results, cursor = poll(f"{site.url}/1", cursor)
            assert results == []
        assert len(site.calls) == calls


def test_a_cursor_without_a_binding_still_names_its_result(engine):
    with serve(engine) as site:
        *cursor, hashes, since = poll_until(f"{site.url}/1", 0).split(".")
        released = hashlib.blake2b(b"0", digest_size=12).hexdigest()
        assert len(hashes) == len(released)  # 0.4.0 accepts no more
        cursor = ".".join([*cursor, released, since])
        assert poll(f"{site.url}/1", cursor)[0] == []
        site.change(1)
        poll_until(f"{site.url}/1", 1, cursor)


def test_a_cursor_from_a_clock_that_is_ahead_blocks_no_result(engine):
    with serve(engine) as site:
        cursor = poll_until(f"{site.url}/1", 0).rpartition(".")[0] + "." + "9" * 15
        site.change(1)
        poll_until(f"{site.url}/1", 1, cursor)


def test_a_polls_header_has_the_cursor_before_its_events(engine):
    with serve(engine) as site:
        url = f"{site.url}/1?tidegate_poll=1"
        start = httpx.get(url).headers["last-event-id"]
        site.sync.publish("user:ada", "said")
        response = httpx.get(url, headers={"last-event-id": start})
        assert "event: said" in response.text
        # A client that got only the headers resumes there.
        resumed = httpx.get(url, headers={"last-event-id": response.headers["last-event-id"]})
        assert "event: said" in resumed.text


def test_a_member_removed_during_the_authorization_gets_no_result(live):
    app, members = FastAPI(), {"ada"}
    query = live.query("team:1")(lambda: "for members")

    @live.channels(app)
    def choose():
        is_member = "ada" in members
        members.clear()
        live.gateway.sync.publish("team:1", "member.deleted", reauthorize=True)
        return [bind(query)] if is_member else None

    with serve_app(app) as url:
        with httpx.stream("GET", f"{url}/live", timeout=TIMEOUT) as response:
            assert not any("for members" in line for line in response.iter_lines())
        assert httpx.get(f"{url}/live").status_code == 403


@pytest.mark.parametrize("framework", ["fastapi", "starlette", "litestar", "flask"])
def test_an_argument_that_cannot_be_bound_gives_a_400(live, framework):
    query = live.query("room:{room}")(lambda room: [])
    rooms = {
        "valid": "a",
        "empty": "",
        "none": None,
        "long": "x" * 9000,
        "list": [],
        "big": 10**5000,
        "keyword": "a",
    }

    def choose(parameters):
        if parameters["room"] == "keyword":
            return [bind(query, room="a", unknown="b")]
        return [bind(query, rooms[parameters["room"]])]

    def choose_in_litestar(request: Request) -> list:
        return choose(request.query_params)

    with ExitStack() as stack:
        if framework == "flask":
            live.channels(app := flask.Flask("site"))(lambda: choose(flask.request.args))
            stack.callback(live.close)
            url, get = "", app.test_client().get
        else:
            if framework == "fastapi":
                live.channels(app := FastAPI())(lambda room: choose({"room": room}))
            elif framework == "starlette":
                live.channels(app := Starlette())(lambda request: choose(request.query_params))
            else:
                live.channels(app := Litestar(logging_config=None))(choose_in_litestar)
            url, get = stack.enter_context(serve_app(app)), stack.enter_context(httpx.Client()).get
        statuses = [get(f"{url}/live?tidegate_poll=1&room={room}").status_code for room in rooms]
    assert statuses == [200] + [400] * 6
