"""In a rolling deploy, a durable handler can get an event that only the new release can decode."""

from dataclasses import dataclass
from itertools import count

import pytest

from tests.events.outbox.durable import make_bus
from tests.events.outbox.support import sqlite_only, until_status
from tests.events.transports.durable.support import until
from tidegate import event
from tidegate.events import RawEvent, Retry, UnknownPayload
from tidegate.events.consume.attempts import delay_undecodable


@event("renamed.item")
@dataclass
class Old:
    name: str


@event("renamed.item")
@dataclass
class New:
    title: str


def item(data):
    return RawEvent("renamed.item", data)


def subscribe(bus, event_class, retry):
    seen = []

    async def handler(data):
        seen.append(data)
        if data == Old("raises"):
            raise UnknownPayload("other", "the handler's own")

    bus.subscribe(event_class, handler, retry=retry)
    return seen


@sqlite_only
async def test_the_new_release_takes_over(url):
    old, new = make_bus(url, pattern="renamed.item"), make_bus(url, pattern="renamed.item")
    retry = Retry(attempts=None, base=0.1, cap=0.5)
    before, after = subscribe(old, Old, retry), subscribe(new, New, retry)
    async with old:
        await old.publish(item({"title": "a"}), key="a")
        await old.publish(item({"name": "b"}), key="b")
        await until(lambda: before)
        await until_status(old, backlog=1, dead=0)
    async with new:
        await until_status(new, backlog=0, dead=0)
    assert (before, after) == ([Old("b")], [New("a")])


@pytest.mark.parametrize(
    ("retry", "data"),
    [
        (None, {"title": "a"}),
        (Retry(attempts=2, base=0), {"title": "a"}),
        (Retry(attempts=None, on=ConnectionError), {"title": "a"}),
        (Retry(attempts=None), {"name": "raises"}),
    ],
    ids=["no policy", "attempts used", "other errors", "raised by the handler"],
)
@sqlite_only
async def test_an_undecodable_event_becomes_dead_and_frees_its_key(url, retry, data):
    bus = make_bus(url, pattern="renamed.item")
    seen = subscribe(bus, Old, retry)
    async with bus:
        await bus.publish(item(data), key="a")
        await bus.publish(item({"name": "next"}), key="a")
        await until_status(bus, backlog=0, dead=1)
    assert seen[-1] == Old("next")


@sqlite_only
async def test_retries_are_logged_once_and_only_for_decoding(url, caplog):
    bus = make_bus(url, pattern="renamed.item")
    subscribe(bus, Old, Retry(attempts=3, base=0))
    async with bus:
        await bus.publish(item({"name": "raises"}))
        await until_status(bus, backlog=0, dead=1)
        assert "cannot decode" not in caplog.text
        await bus.publish(item({"title": "a"}))
        await until_status(bus, backlog=0, dead=2)
    (warning,) = [message for message in caplog.messages if "cannot decode" in message]
    assert "handler" in warning
    assert "`name`" in warning


@pytest.mark.parametrize("base", [0, 1, 7200])
def test_the_retries_end_after_ten_minutes(base):
    retry = Retry(attempts=None, base=base, cap=2 * base)
    delays = []
    for attempt in count(1):
        delay = delay_undecodable(retry, UnknownPayload("item", "renamed"), attempt)
        if delay is None:
            break
        delays.append(delay)
    assert min(delays) > 0
    assert sum(delays) == pytest.approx(600)
