"""Clients receive data as it was published, even if the publisher then changes it."""

import json
from threading import Thread

import pytest

from tidegate import Channel


def publish_batches(publish):
    batch = []
    for number in range(3):
        batch.append(number)
        publish("rows", {"rows": batch})
        batch.clear()


def run_before_the_loop_continues(function, *args):
    thread = Thread(target=function, args=args)
    thread.start()
    thread.join(30)


async def read_wire(subscription):
    return [json.loads(event.to_json())["data"] async for event in subscription if event.id]


@pytest.mark.parametrize("max_ring_bytes", [None, 10_000])
@pytest.mark.parametrize("is_in_thread", [False, True])
async def test_a_reused_list_keeps_its_rows(is_in_thread, max_ring_bytes):
    channel = Channel(max_ring_bytes=max_ring_bytes)
    channel.subscribe().abort()  # binds the loop
    if is_in_thread:
        run_before_the_loop_continues(publish_batches, channel.publish_threadsafe)
    else:
        publish_batches(channel.publish)
    subscription = channel.subscribe(last_event_id=0)
    channel.close()
    assert await read_wire(subscription) == [{"rows": [0]}, {"rows": [1]}, {"rows": [2]}]


@pytest.mark.parametrize("method", ["publish", "publish_threadsafe"])
async def test_an_object_for_in_process_subscribers_is_not_reported(method):
    reports = []
    channel = Channel(on_diagnostic=lambda *report: reports.append(report))
    channel.subscribe().abort()  # binds the loop
    data = {"job": object()}
    getattr(channel, method)("job", data)
    channel.close(keep_history=True)
    assert channel.last_event_id == 1
    assert not reports


class Redacting(Channel):
    def publish(self, kind, data=None, **options):
        del data["secret"]
        return Channel.publish(self, kind, data, **options)


@pytest.mark.parametrize("is_subclass", [True, False])
async def test_an_override_can_still_redact_the_data_of_a_thread(is_subclass):
    channel = Redacting() if is_subclass else Channel()
    if not is_subclass:
        channel.publish = Redacting.publish.__get__(channel)
    subscription = channel.subscribe()
    run_before_the_loop_continues(channel.publish_threadsafe, "user", {"id": 1, "secret": "s"})
    channel.close()
    assert await read_wire(subscription) == [{"id": 1}]
