"""Requests that arrive before their node subscribes share one search for a removal."""

import asyncio
import random
import time
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from urllib.parse import urlsplit

import msgspec
import pytest
import sqlalchemy as sa
from fastapi import FastAPI

from tests.live.helpers import on_sqlite
from tests.support.nats_servers import nats_server
from tests.support.servers import serve_app, wait_until
from tidegate import Live, Namespace
from tidegate.errors import BrokerUnavailable
from tidegate.events.sql import upgrade
from tidegate.gateway import Publishable
from tidegate.gateway.brokers.memory import MemoryBroker
from tidegate.testing.lossy_broker import LossyBroker
from tidegate.testing.sinks import MessageFaults

pytestmark = on_sqlite

NAMESPACES = [Namespace(name="room"), Namespace(name="three", history_size=3)]


class SearchedBroker(MemoryBroker):
    """Counts the reads of a search. A test can hold them, and change their pages."""

    searches = 0
    is_held = False

    def change(self, page):
        return page

    async def history(self, channel, **options):
        if not options.get("newest_first"):
            return await super().history(channel, **options)
        self.searches += 1
        while self.is_held:  # noqa: ASYNC110 - another thread releases it
            await asyncio.sleep(0.01)
        return self.change(await super().history(channel, **options))


class Site:
    """Serves one channel. The login of a slow request lasts until `release`."""

    def __init__(self, stack, engine, broker, channel, **options):
        metadata = sa.MetaData()
        live = Live(engine, metadata=metadata, broker=broker, namespaces=NAMESPACES, **options)
        metadata.create_all(engine)
        self._stack = stack
        self._channel = channel
        self._logins = []
        app = FastAPI()

        @live.channels(app)
        async def channels(slow: bool):
            if slow:
                self._logins.append(asyncio.Event())
                await self._logins[-1].wait()
            return [channel]

        self._url = stack.enter_context(serve_app(app))
        self.gateway = live.gateway

    def send(self, *, slow=False):
        connection = HTTPConnection(urlsplit(str(self._url)).netloc, timeout=60)
        self._stack.enter_context(closing(connection))
        waiting = len(self._logins)
        connection.request("GET", f"/live?slow={slow}", headers={"Accept": "text/event-stream"})
        wait_until(lambda: len(self._logins) == waiting + slow, 60)
        return connection

    def release(self):
        for login in self._logins:
            self._url.call(login.set)

    def opens(self, connection):
        response = self._stack.enter_context(connection.getresponse())
        return any(b"stream_open" in line for line in response)

    def publish(self, **options):
        self.gateway.sync.publish(self._channel, "said", **options)
        time.sleep(0.01)  # the event's millisecond ends

    def reset(self):
        self._url.call(lambda: self.gateway.node.broker.remove_history(self._channel))

    def tick(self, count):
        """Publish events, each of which reaches the node before the history drops it."""
        size = 1 if self._channel.startswith("three:") else 100
        for _ in range(count // size):
            ticks = [Publishable(channel=self._channel, type="tick")] * size
            self._url.call(lambda ticks=ticks: self.gateway.publish_many(ticks))


@pytest.fixture
def serve(engine):
    with ExitStack() as stack:
        yield lambda broker, channel="room:1", **options: Site(
            stack, engine, broker, channel, **options
        )


@contextmanager
def start_broker(name, request):
    if name == "nats":
        with nats_server() as server:
            yield server.url
    elif name == "postgres":
        url = request.getfixturevalue("postgres_url")
        asyncio.run(upgrade(url))
        yield url
    elif name == "redis":
        yield request.getfixturevalue("redis_url")
    else:
        yield None  # the application's SQLite file


@pytest.mark.parametrize("is_removal", [False, True])
@pytest.mark.parametrize(
    "name", ["sqlite", "postgres", "redis", pytest.param("nats", marks=pytest.mark.backends)]
)
def test_only_a_removal_ends_a_crowd_on_a_busy_channel(engine, request, name, is_removal):
    with start_broker(name, request) as broker, ExitStack() as stack:
        site = Site(stack, engine, broker, "room:1")
        site.publish(reauthorize=True)
        early = [site.send(slow=True) for _ in range(3)]
        site.publish(reauthorize=is_removal)
        late = [site.send(slow=True) for _ in range(3)]
        site.publish()
        site.publish()
        assert site.opens(site.send())
        site.tick(400)
        site.release()
        assert [site.opens(stream) for stream in early] == [not is_removal] * 3
        assert all(map(site.opens, late))


def test_a_crowd_shares_its_reads(serve):
    site = serve(broker := SearchedBroker())
    site.publish()
    crowd = [site.send(slow=True) for _ in range(10)]
    site.publish()
    broker.is_held = True
    site.release()
    wait_until(lambda: site.gateway.sync.channel("room:1").subscribers == len(crowd), 60)
    broker.is_held = False
    assert all(map(site.opens, crowd))
    assert broker.searches == 2  # the newest event, and then the others


@pytest.mark.parametrize("has_event", [False, True])
def test_a_short_history_may_turn_over_after_the_search(serve, has_event):
    site = serve("memory:", "three:1")
    if has_event:
        site.publish()
        site.publish()
    slow = site.send(slow=True)
    assert site.opens(site.send())
    site.tick(10)
    site.release()
    assert site.opens(slow)


def test_a_removal_may_leave_the_history_between_two_reads(serve):
    site = serve("memory:", "three:1")
    slow = site.send(slow=True)
    site.publish(reauthorize=True)
    site.publish()
    assert site.opens(site.send())
    site.tick(10)
    site.release()
    assert not site.opens(slow)


def test_a_removal_may_leave_the_history_before_the_first_read(serve):
    site = serve(broker := SearchedBroker(), "three:1")
    slow = site.send(slow=True)
    site.publish(reauthorize=True)
    broker.is_held = True
    site.release()
    wait_until(lambda: broker.searches, 60)
    site.tick(10)
    broker.is_held = False
    assert not site.opens(slow)
    assert site.opens(site.send())


def test_a_hole_in_the_history_hides_no_removal(serve):
    def drop_removal(page):
        events = [event for event in page.publications if b"reauthorize" not in event.payload]
        return msgspec.structs.replace(page, publications=events)

    site = serve(broker := SearchedBroker())
    broker.change = drop_removal
    site.publish()
    slow = site.send(slow=True)
    site.publish(reauthorize=True)
    site.publish()
    site.release()
    assert not site.opens(slow)


def test_a_failed_search_admits_nobody_and_is_repeated(serve):
    def fail(page):
        raise BrokerUnavailable("the connection was reset")

    site = serve(broker := SearchedBroker())
    removed = site.send(slow=True)
    site.publish(reauthorize=True)
    member = site.send(slow=True)
    broker.change = fail
    assert not site.opens(site.send())
    assert broker.searches == 2
    del broker.change
    assert site.opens(site.send())
    site.release()
    assert (site.opens(removed), site.opens(member)) == (False, True)


def test_a_subscribe_after_a_failed_unsubscribe_searches_again(serve):
    class Broker(SearchedBroker):
        has_left = False

        async def unsubscribe(self, channels):
            await super().unsubscribe(channels)
            self.has_left |= "room:1" in channels
            raise BrokerUnavailable("the response was lost")

    site = serve(broker := Broker(), unsubscribe_delay=0)
    site.publish()
    with closing(site.send()) as first, first.getresponse():
        pass
    wait_until(lambda: broker.has_left, 60)
    slow = site.send(slow=True)
    site.publish(reauthorize=True)
    site.release()
    assert not site.opens(slow)


@pytest.mark.parametrize("has_subscribed", [False, True])
def test_events_during_a_slow_search_do_not_reach_a_removed_user(serve, has_subscribed):
    site = serve(broker := SearchedBroker())
    slow = site.send(slow=True)
    if not has_subscribed:
        site.publish(reauthorize=True)
    site.publish()
    broker.is_held = True
    site.release()
    wait_until(lambda: broker.searches, 60)
    if has_subscribed:
        site.publish(reauthorize=True)
    site.gateway.sync.publish("room:1", "tick")
    broker.is_held = False
    assert b"tick" not in slow.getresponse().read()


@pytest.mark.parametrize("channel", ["room:1", "three:1"])
@pytest.mark.parametrize("is_reset", [False, True])
def test_a_removal_whose_notification_is_lost_precedes_later_events(serve, channel, is_reset):
    faults = MessageFaults()
    site = serve(LossyBroker(MemoryBroker(), faults, random.Random(1)), channel)
    site.publish()
    slow = site.send(slow=True)
    assert site.opens(site.send())
    faults.lose = 1.0
    site.publish(reauthorize=True)
    if is_reset:
        site.reset()
    for _ in range(4):
        site.gateway.sync.publish(channel, "tick")
    site.release()
    with slow.getresponse() as response:
        faults.lose = 0.0
        site.gateway.sync.publish(channel, "tick")
        assert b"tick" not in response.read()


def test_a_reset_during_the_search_hides_no_removal(serve):
    site = serve(broker := SearchedBroker())
    slow = site.send(slow=True)
    site.publish(reauthorize=True)
    broker.is_held = True
    site.release()
    wait_until(lambda: broker.searches, 60)
    site.reset()
    site.gateway.sync.publish("room:1", "tick")
    broker.is_held = False
    assert b"tick" not in slow.getresponse().read()


def test_one_failed_read_refuses_nobody(serve):
    def fail_once(page):
        del broker.change
        raise BrokerUnavailable("the connection was reset")

    site = serve(broker := SearchedBroker())
    site.publish()
    broker.change = fail_once
    broker.is_held = True
    crowd = [site.send(slow=True) for _ in range(10)]
    site.release()
    wait_until(lambda: site.gateway.sync.channel("room:1").subscribers == len(crowd), 60)
    broker.is_held = False
    assert [site.opens(stream) for stream in crowd] == [True] * 10


def test_the_search_outlasts_the_request_that_began_it(serve):
    site = serve(broker := SearchedBroker())
    site.publish()
    slow = site.send(slow=True)
    broker.is_held = True
    with closing(site.send()):
        wait_until(lambda: broker.searches, 60)
        site.release()
        wait_until(lambda: site.gateway.sync.channel("room:1").subscribers == 2, 60)
    broker.is_held = False
    assert site.opens(slow)
    assert broker.searches == 1


def test_the_search_stops_at_a_removal(serve):
    site = serve(broker := SearchedBroker())
    site.publish()
    slow = site.send(slow=True)
    site.publish(reauthorize=True)
    site.release()
    assert not site.opens(slow)
    assert broker.searches == 1


def test_a_removal_from_a_fast_clock_hides_no_earlier_removal(serve):
    def postdate(page):
        events = [
            msgspec.structs.replace(
                event, payload=b'{"publishedAt":%d,' % 2**50 + event.payload[1:]
            )
            if event.position == page.head.position
            else event
            for event in page.publications
        ]
        return msgspec.structs.replace(page, publications=events)

    site = serve(broker := SearchedBroker())
    broker.change = postdate
    slow = site.send(slow=True)
    site.publish(reauthorize=True)
    site.publish(reauthorize=True)
    site.release()
    assert not site.opens(slow)
    assert broker.searches == 2
