"""`follower.sync()` with the real client, and the evaluations that overtake others."""

import itertools
import json
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
import sqlalchemy as sa
from fastapi import FastAPI

from tests.live.helpers import on_sqlite, read_stream
from tests.queries.query_clients import CLIENT, TIMEOUT, on_each_writer, poll, receive, serve
from tests.support.servers import serve_app, wait_until
from tidegate import Live, bind

pytestmark = on_sqlite
on_streams_and_polls = pytest.mark.parametrize(
    "query", ["", "?tidegate_poll=1"], ids=["stream", "poll"]
)
SYNC = "text/event-stream, application/vnd.tidegate.sync"


class Viewer:
    """A follower in Node that has its first result."""

    def __init__(self, process):
        self._process = process
        assert self._read() == "ready"

    def _read(self):
        return json.loads(self._process.stdout.readline())

    def start_sync(self, calls=1):
        print(calls, file=self._process.stdin, flush=True)
        assert self._read() == "called"

    def finish_sync(self):
        return SimpleNamespace(**self._read())

    def sync(self, calls=1):
        self.start_sync(calls)
        return self.finish_sync()


@contextmanager
def follow(url):
    node = Path(sys.executable).with_name("node")
    command = [node, Path(__file__).with_name("sync_viewer.mjs"), CLIENT, url]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        yield Viewer(process)


def read_frames(response):
    return [
        json.loads(line[6:]) for line in response.text.splitlines() if line.startswith("data: ")
    ]


@on_streams_and_polls
@on_each_writer
def test_sync_needs_no_event_and_loses_none(engine, query, http):
    with (
        serve(engine, http=http) as site,
        read_stream(f"{site.url}/1") as other,  # keeps the old result in the process
        follow(f"{site.url}/1{query}") as viewer,
    ):
        assert receive(other) == 0
        for value in 1, 1, 2, 0:
            site.value = value
            site.sync.publish("user:ada", "said", value)
            seen = viewer.sync()
            assert (seen.results, seen.value) == ([True], value)
        wait_until(lambda: viewer.sync().events == [1, 1, 2, 0], TIMEOUT)
        assert (seen.statuses, seen.errors) == (["open"], [])


@on_streams_and_polls
def test_concurrent_calls_share_an_evaluation(engine, query):
    with serve(engine) as site, follow(f"{site.url}/1{query}") as viewer:
        before = len(site.calls)
        assert viewer.sync(8).results == [True] * 8
        assert len(site.calls) == before + 1


@on_streams_and_polls
def test_a_call_during_an_evaluation_waits_for_the_next(engine, query):
    started = threading.Event()
    release = threading.Event()

    def read_slowly():
        started.set()
        release.wait(TIMEOUT)
        return "before the write"

    with serve(engine) as site, follow(f"{site.url}/1{query}") as viewer:
        site.value = read_slowly
        viewer.start_sync()
        assert started.wait(TIMEOUT)
        site.value = "after the write"
        viewer.start_sync()
        release.set()
        assert viewer.finish_sync().results == [True]
        second = viewer.finish_sync()
        assert (second.results, second.value) == ([True], "after the write")


@on_streams_and_polls
def test_sync_reports_a_failure_and_a_recovery(engine, query):
    with serve(engine) as site, follow(f"{site.url}/1{query}") as viewer:
        site.value = lambda: 1 / 0
        seen = viewer.sync()
        assert (seen.results, seen.value, seen.errors) == ([False], 0, ["load_failed"])
        site.value = "recovered"
        seen = viewer.sync()
        assert (seen.results, seen.value) == ([True], "recovered")


@on_streams_and_polls
def test_sync_passes_the_routes_authorization(live, query):
    app = FastAPI()
    members = {"ada"}
    counter = itertools.count()
    count = live.query("team:1")(lambda: next(counter))
    live.channels(app)(lambda: [bind(count)] if members else None)
    with serve_app(app) as url, follow(f"{url}/live{query}") as viewer:
        members.clear()
        seen = viewer.sync()
        assert (seen.results, seen.value, seen.errors) == ([False], 0, ["access_denied"])
        assert viewer.sync().results == [False]
        assert next(counter) == 1


def test_a_later_poll_continues_the_sync_of_a_slow_query(engine):
    release = threading.Event()
    with serve(engine) as site:

        def request(accept):
            url = f"{site.url}/1?tidegate_poll=1"
            frames = read_frames(httpx.get(url, headers={"accept": accept}, timeout=TIMEOUT))
            return [frame["data"] for frame in frames if frame["type"].startswith("query_")]

        site.value = lambda: release.wait(TIMEOUT) and "slow"
        [pending] = request(SYNC)
        continued = f"{SYNC};since={pending['since']}"
        assert request(continued) == [pending]
        release.set()
        expected = [pending, {"result": "slow"}, {"status": "done"}]
        wait_until(lambda: request(continued) == expected, TIMEOUT)
        assert len(site.calls) == 1


@pytest.mark.parametrize("since", ["9" * 15, "9" * 5000, "-1", "", "soon"])
def test_an_unusable_time_starts_a_new_evaluation(engine, since):
    with serve(engine) as site:
        wait_until(lambda: poll(f"{site.url}/1")[0], TIMEOUT)
        headers = {"accept": f"{SYNC};since={since}"}
        response = httpx.get(f"{site.url}/1?tidegate_poll=1", headers=headers, timeout=TIMEOUT)
        assert read_frames(response)[0]["data"]["since"] < 10**14
        wait_until(lambda: len(site.calls) == 2, TIMEOUT)


@contextmanager
def serve_queue(engine):
    """Yield a site where ten bindings wait for their turn, behind an evaluation that is held."""
    app = FastAPI()
    metadata = sa.MetaData()
    live = Live(engine, metadata=metadata, broker="memory:", queries={"concurrency": 1})
    metadata.create_all(engine)
    site = SimpleNamespace(calls=[], release=threading.Event())
    site.release.set()

    @live.query("all")
    def read(user):
        site.calls.append(user)
        return site.release.wait(TIMEOUT)

    live.channels(app, "/{user}")(lambda user: [bind(read, user)])
    with serve_app(app) as site.url, ExitStack() as site.streams:
        site.open = lambda user: site.streams.enter_context(read_stream(f"{site.url}/{user}"))
        for user in range(11):
            receive(site.open(user))
        site.release.clear()
        site.streams.callback(site.release.set)
        site.calls.clear()
        live.gateway.sync.publish("all", "changed")
        wait_until(lambda: site.calls, TIMEOUT)
        # A binding pauses after an evaluation, and no client can see when it joins the queue.
        [queue] = live._get_service().results.scheduler._functions.values()
        wait_until(lambda: len(queue.waiting) == 10, TIMEOUT)
        yield site


@pytest.mark.parametrize("user", ["new", "9"], ids=["new binding", "queued binding"])
@pytest.mark.parametrize("kind", ["stream", "poll", "sync"])
def test_a_waiting_client_overtakes_the_refreshes(engine, kind, user):
    with serve_queue(engine) as site:
        if kind == "stream":
            site.open(user)
        else:
            headers = {"accept": SYNC} if kind == "sync" else {}
            httpx.get(f"{site.url}/{user}?tidegate_poll=1", headers=headers, timeout=TIMEOUT)
        site.release.set()
        wait_until(lambda: user in site.calls, TIMEOUT)
        assert site.calls.index(user) <= 2


def test_new_bindings_leave_every_second_turn_to_the_others(engine):
    with serve_queue(engine) as site:
        for number in range(10):
            site.open(f"new{number}")
        site.release.set()
        wait_until(lambda: len(site.calls) > 10, TIMEOUT)
        assert sum(user.startswith("new") for user in site.calls[1:11]) == 5
