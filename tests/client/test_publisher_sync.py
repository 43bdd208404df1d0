"""SyncPublisher against a real node, over HTTP and directly to Redis."""

import gc
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import httpx
import pytest

from tests.integration.proxy import proxy_to
from tests.support.servers import serve_app, wait_until
from tidegate import Gateway
from tidegate.client import SyncPublisher
from tidegate.client.publisher_sync import _IoThread
from tidegate.errors import BrokerUnavailable, ClientError, InvalidChannelName

pytestmark = [pytest.mark.server, pytest.mark.timeout(180)]


@pytest.fixture
def node(redis_url):
    with serve_app(Gateway(redis_url, allow_unauthenticated=True, drain_seconds=0)) as url:
        yield url


@pytest.fixture(params=["node", "redis_url"])
def url(request):
    return str(request.getfixturevalue(request.param))


def read_history(node, channel):
    page = httpx.get(f"{node}/v1/channels/{channel}/history", timeout=60).json()
    return [event["data"] for event in page["events"]]


def count_threads():
    return sum(thread.name == "tidegate-publisher" for thread in threading.enumerate())


def test_results_errors_and_close(node, url):
    with SyncPublisher(url) as publisher:
        assert count_threads() == 0
        assert not publisher.publish("a", "n", 1, idempotency_key="k", version=2).duplicate
        assert publisher.publish("a", "n", 2, idempotency_key="k").duplicate
        assert publisher.publish("a", "n", 3, version=1).suppressed
        with pytest.raises(InvalidChannelName):
            publisher.publish("not a name", "n")
        publisher.publish_many(
            {"channel": name, "type": "n", "data": threading.current_thread().name} for name in "ab"
        )
    assert read_history(node, "a") == [1, threading.current_thread().name]
    assert count_threads() == 0
    publisher.close()
    with pytest.raises(RuntimeError, match="closed"):
        publisher.publish("a", "n")


@pytest.mark.slow
def test_threads_share_a_publisher(node, url):
    with SyncPublisher(url) as publisher, ThreadPoolExecutor(6) as pool:
        list(pool.map(lambda name: [publisher.publish(name, "n", n) for n in range(10)], "abcdef"))
        assert count_threads() == 1
    for name in "abcdef":
        assert read_history(node, name) == list(range(10))


FORK = """
import gc, os, signal, sys, threading
from tidegate.client import SyncPublisher

publisher = SyncPublisher(sys.argv[1], retries=False)

def publish(channel):
    for n in range(20):
        assert publisher.publish(channel, "n", n).channel == channel

publish("before")
threading.Thread(target=publish, args=["during"]).start()
for name in ("closes", "exits", "drops"):
    if os.fork() == 0:
        signal.alarm(100)
        publish(name)
        if name == "closes":
            publisher.close()
        if name == "drops":
            del publisher
        gc.collect()
        sys.exit()
assert [os.wait()[1] for _ in range(3)] == [0, 0, 0]
publish("after")
"""


AT_EXIT = """
import atexit, sys
atexit.register(lambda: publisher.close())
from tidegate.client import SyncPublisher
publisher = SyncPublisher(sys.argv[1], deadline=600)
publisher.publish("a", "n")
"""


@pytest.mark.slow
def test_close_returns_in_an_atexit_handler(node):
    subprocess.run([sys.executable, "-c", AT_EXIT, str(node)], check=True, timeout=120)


@pytest.mark.slow
def test_fork_while_another_thread_publishes(node, url):
    subprocess.run([sys.executable, "-c", FORK, url], check=True, timeout=120)
    for name in ("before", "during", "closes", "exits", "drops", "after"):
        assert read_history(node, name) == list(range(20))


@pytest.mark.parametrize("fault", ["down", "stall"])
@pytest.mark.slow
def test_recovers_from_a_failed_first_call(url, fault):
    target = urlsplit(url)
    with (
        proxy_to((target.hostname, target.port)) as proxy,
        SyncPublisher(proxy.url.replace("http", target.scheme)) as publisher,
    ):
        getattr(proxy, fault)()
        with pytest.raises((ClientError, BrokerUnavailable)):
            publisher.publish("a", "n", deadline=0.3)
        proxy.up()
        proxy.flow()
        assert publisher.publish("a", "n").id


def test_close_waits_for_a_retrying_call(node):
    retrying = threading.Event()
    with proxy_to(node.address) as proxy, ThreadPoolExecutor() as pool:
        proxy.down()
        with SyncPublisher(proxy.url, on_state=lambda _: retrying.set(), random=lambda: 0.3) as p:
            call = pool.submit(p.publish, "a", "n", 1)
            assert retrying.wait(60)
            proxy.up()
        assert read_history(node, "a") == [1]
        assert call.result().id


def test_close_waits_for_a_first_call_while_the_thread_starts(node, monkeypatch):
    """The call and the stop both arrive before the I/O thread first waits for them."""
    start, serve, stop = _IoThread.start, _IoThread._serve, _IoThread.stop
    serving = threading.Event()
    stopped = threading.Event()

    def start_and_wait(thread):
        start(thread)
        assert serving.wait(60)

    async def serve_late(thread):
        serving.set()
        assert stopped.wait(60)
        await serve(thread)

    def stop_and_tell(thread):
        stop(thread)
        stopped.set()

    monkeypatch.setattr(_IoThread, "start", start_and_wait)
    monkeypatch.setattr(_IoThread, "_serve", serve_late)
    monkeypatch.setattr(_IoThread, "stop", stop_and_tell)
    with ThreadPoolExecutor() as pool, SyncPublisher(str(node)) as publisher:
        call = pool.submit(publisher.publish, "a", "n", 1)
        assert serving.wait(60)
    assert call.result().id
    assert read_history(node, "a") == [1]


def test_garbage_collection_stops_the_thread():
    SyncPublisher("memory:").publish("a", "n")
    gc.collect()
    wait_until(lambda: count_threads() == 0)


@pytest.mark.parametrize("options", [{}, {"broker": object()}, {"url": "memory:", "client": 1}])
def test_invalid_arguments_fail_at_construction(options):
    with pytest.raises(TypeError):
        SyncPublisher(**options)
