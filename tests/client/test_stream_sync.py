"""Behaviour specific to `connect_sync`. test_stream.py has the rules shared with `connect`."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from tests.client.support import frame, scripted, steady
from tests.support.servers import wait_until
from tidegate.client import connect_sync
from tidegate.errors import (
    ConcurrentConsumers,
    StreamUnavailable,
)


def follow(url, **options):
    """Connect without the default reconnect delays."""
    return connect_sync(url, **{"retry": 0.0, "random": lambda: 0.0, **options})


@pytest.fixture
def in_thread():
    with ThreadPoolExecutor(1, "consumer") as pool:
        yield pool.submit


def test_stream_is_read_only_inside_its_context():
    with scripted(steady) as server:
        stream = follow(server.session)
        with pytest.raises(RuntimeError, match=r"write: with connect_sync\(url\) as stream: for"):
            next(stream)
        with stream, pytest.raises(RuntimeError, match="entered once"):
            stream.__enter__()
        with pytest.raises(RuntimeError, match="the stream is closed"):
            stream.reopen(0)


def test_two_consumers_at_once_are_refused(in_thread):
    with scripted(steady) as server, follow(server.session) as stream:
        assert [next(stream).id, next(stream).id] == [1, 2]
        waiting = in_thread(next, stream, "the end")
        wait_until(stream._lock.locked)
        with pytest.raises(ConcurrentConsumers):
            next(stream)
        with pytest.raises(ConcurrentConsumers):
            stream.reopen(0)
        stream.close()
        assert waiting.result(20) == "the end"
        assert stream.end_reason == "closed"
        wait_until(lambda: not server.open)


def test_close_from_another_thread_ends_a_wait_between_two_attempts(in_thread):
    states = []
    with scripted(lambda peer: peer.answer(503, retry_after="3000")) as server:
        stream = follow(server.session, on_state=states.append)
        entering = in_thread(stream.__enter__)
        wait_until(lambda: states and states[-1].phase == "waiting")
        stream.close()
        assert entering.result(20) is stream
        assert next(stream, "the end") == "the end"


def test_max_attempts_gives_up():
    with scripted(lambda peer: peer.cut()) as server:
        with pytest.raises(StreamUnavailable, match="in 3 attempts") as raised:
            follow(server.session, max_attempts=3).__enter__()
        assert isinstance(raised.value.__cause__, httpx.TransportError)
        assert len(server.requests) == 3


def test_invalid_host_is_a_connect_error():
    with pytest.raises(StreamUnavailable, match="ConnectError"):
        follow("http://a..b/session/a", max_attempts=1).__enter__()


def test_a_silent_stream_is_treated_as_dead():
    with scripted(steady) as server, follow(server.session, stall_timeout=0.2) as stream:
        assert [next(stream).id for _ in range(4)] == [1, 2, 1, 2]
        assert stream.statistics().last_problem == "ReadTimeout: timed out"


def test_a_callers_client_is_used_and_left_open():
    with scripted(steady) as server, httpx.Client(headers={"X-From": "caller"}) as client:
        with follow(server.session, client=client) as stream:
            next(stream)
        wait_until(lambda: not server.open)
        assert not client.is_closed
        assert server.requests[0].headers["x-from"] == "caller"


def test_concurrent_closes_are_safe():
    with scripted(steady) as server:
        for _ in range(20):
            with follow(server.session) as stream, ThreadPoolExecutor(3) as pool:
                ready = threading.Barrier(3, timeout=20)

                def consume(stream=stream, ready=ready):
                    ready.wait()
                    return [event.id for event in stream]

                def close(stream=stream, ready=ready):
                    ready.wait()
                    stream.close()

                got = pool.submit(consume)
                closing = [pool.submit(close), pool.submit(close)]
                assert got.result(20) in ([], [1], [1, 2])
                assert [done.result(20) for done in closing] == [None, None]
            assert stream.end_reason == "closed"
        wait_until(lambda: not server.open)


@pytest.mark.slow
def test_idle_consumer_applies_backpressure():
    """The server's writes block: it can see that this client is slow, and warn it."""
    blocked = threading.Event()

    def script(peer):
        peer.stream(frame(1))
        peer.sock.settimeout(1)
        try:
            while True:
                peer.write(frame(2, data="x" * 2**16))
        except TimeoutError:
            blocked.set()

    with scripted(script) as server, follow(server.session) as stream:
        assert next(stream).id == 1
        started = time.monotonic()
        assert blocked.wait(20), time.monotonic() - started
