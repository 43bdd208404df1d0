"""A poll returns the frames of a stream, without a subscription."""

import asyncio
import random

import pytest

from tests.gateway.requests import decode, poll
from tests.gateway.support import Namespace, hub, settled, simulated, unavailable
from tidegate.errors import StreamDenied
from tidegate.gateway.wire.gaps import encode_gap

pytestmark = simulated


def group_by_channel(envelopes):
    opening, *others = envelopes
    found = {name: [start] for name, start in opening["data"]["channels"].items()}
    for event in others:
        found[event.get("channel") or event["data"]["channel"]].append(
            (event["type"], event["data"])
        )
    return found, opening["data"]["denied"]


@pytest.mark.parametrize("seed", range(12))
async def test_polls_equal_resumed_streams(seed):
    rng = random.Random(seed)
    namespaces = (
        Namespace(name="short", history_size=3),
        Namespace(name="latest", recovery="latest"),
        Namespace(name="state", history_size=3, snapshot=lambda channel: {"of": channel}),
    )
    names, cursor = ["short:1", "latest:1", "state:1", "unknown:1"][: 3 + seed % 2], None
    async with hub(*namespaces) as h:
        for step in range(10):
            for name in names[:3] if step % 3 else ():
                await h.publish(name, *range(rng.choice([0, 0, 1, 2, 5])), tags={"k": "v"})
                if (luck := rng.random()) < 0.1:
                    await h.broker.remove_history(name)
                elif luck < 0.2:
                    await h.broker.publish([encode_gap(name, "", h.node.namespaces, 1)])
            options = {
                "cursor": "damaged" if step == 7 else cursor,
                "tags": rng.choice([None, None, {"k": "v"}, {"k": "other"}]),
            }
            started = asyncio.get_running_loop().time()
            polled = await poll(h, *names, **options)
            assert asyncio.get_running_loop().time() - started < 0.01  # simulated time
            stream, streamed = await h.joined(*names, **options), b""
            while not stream.idle:
                streamed += stream.take_bytes()
                await asyncio.sleep(0.1)
            stream.abort()
            await asyncio.sleep(5)  # the node drops its cache, which outlasts a short history
            (own, cursor), (expected, expected_cursor) = decode(polled.frames), decode(streamed)
            assert group_by_channel(own) == group_by_channel(expected)
            assert (cursor, polled.complete) == (expected_cursor, True)


async def test_a_quiet_poll_reads_only_the_heads():
    async with hub() as h:
        await h.publish("a", 1)
        first = await poll(h, "a", "b")
        second = await poll(h, "a", "b", cursor=first.start)
        (opening, *others), cursor = decode(second.frames)
        assert opening["data"]["poll"] is True
        assert [frame["type"] for frame in others] == ["replay_complete"] * 2
        assert cursor == first.start
        assert [name for name, _ in h.broker.calls] == ["heads", "heads"]
        assert (h.node.statistics().streams, h.node.statistics().channels) == (0, 0)


async def test_a_poll_is_not_counted_as_a_subscription():
    async with hub() as h:
        first = await poll(h, "a", "b")
        await h.publish("a", 1)
        second = asyncio.create_task(poll(h, "a", "b", cursor=first.start))
        while not second.done():
            await asyncio.sleep(0)
            assert h.node.statistics().subscriptions == 0
        assert second.result().complete


async def read_poll(h, kind, names, **options):
    """Return a poll's frames, from a WSGI route or a stream with ``tidegate_poll=1``."""
    if kind == "wsgi":
        return (await poll(h, *names, **options)).frames
    stream = await h.joined(*names, replay_only=True, **options)
    frames = b""
    while not stream.ended:
        frames += stream.take_bytes()
        await asyncio.sleep(0.1)
    return frames


@pytest.mark.parametrize("kind", ["wsgi", "stream"])
@pytest.mark.parametrize("tags", [None, {"for": "ada"}])
async def test_a_wide_poll_does_not_repeat_its_cursor_for_each_channel(kind, tags):
    names = [f"{'order' * 30}{number}" for number in range(199)]
    async with hub() as h:
        cursor = (await poll(h, *names)).end
        await h.publish(names[-1], "paid", tags={"for": "ada"})
        if tags:
            for name in names:
                await h.publish(name, "hidden", tags={"for": "bob"})
        names.append("added")  # the cursor lacks it, so it sends no replay_complete
        frames = await read_poll(h, kind, names, cursor=cursor, tags=tags)
        envelopes, cursor = decode(frames)
        assert [frame["data"] for frame in envelopes if "id" in frame] == ["paid"]
        assert frames.count(b"event: replay_complete") == 199
        assert len(frames) < 1000 * len(names)
        assert cursor == (await poll(h, *names)).end


@pytest.mark.parametrize("seconds", [0.2, 2], ids=["before a cursor frame", "after it"])
async def test_an_incomplete_poll_moves_the_cursor_past_filtered_events(seconds):
    slow = Namespace(name="state", snapshot=lambda _: asyncio.sleep(5))
    async with hub(slow, Namespace(name="default")) as h:
        await h.publish("a", 1, 2)
        polled = await poll(
            h, "state:1", "a", cursor="damaged", tags={"for": "ada"}, seconds=seconds
        )
        assert not polled.complete
        assert decode(polled.frames)[1] == polled.end


async def test_a_long_replay_continues_in_the_next_poll():
    async with hub() as h:
        polled, received = await poll(h, "a"), []
        sent = [f"{n}" * 300_000 for n in range(6)]
        await h.publish("a", *sent)
        for complete in False, True:
            polled = await poll(h, "a", cursor=decode(polled.frames)[1])
            received += [frame["data"] for frame in decode(polled.frames)[0] if "id" in frame]
            assert polled.complete is complete
        assert received == sent


@pytest.mark.parametrize("fault", ["heads hang", "history hangs", "history fails"])
async def test_a_stuck_broker_times_out_and_leaves_no_task(fault):
    async with hub() as h:
        cursor = (await poll(h, "a")).start
        await h.publish("a", 1)
        tasks = asyncio.all_tasks()
        if fault.endswith("fails"):
            h.broker.failures["history"] = unavailable()
        else:
            h.broker.gates[fault.split()[0]] = asyncio.Event()
        with pytest.raises(TimeoutError):
            await poll(h, "a", cursor=cursor)
        await asyncio.sleep(0.01)
        assert not [task for task in asyncio.all_tasks() - tasks if "reader" in task.get_name()]


async def test_a_slow_snapshot_does_not_hold_back_the_resync():
    async with hub(Namespace(name="state", snapshot=lambda _: asyncio.sleep(5))) as h:
        polled = await poll(h, "state:1", cursor="damaged")
        assert decode(polled.frames)[0][-1]["type"] == "state_resync_required"
        assert not polled.complete
        with pytest.raises(StreamDenied):
            await poll(h, "unknown:1")


@pytest.mark.parametrize("recovery", ["all", "latest"])
@pytest.mark.parametrize("is_rolled_back", [False, True])
async def test_a_poll_ends_although_the_broker_loses_its_head(recovery, is_rolled_back):
    async with hub(Namespace(recovery=recovery)) as h:
        position, _ = await h.publish("a", 1, 2)
        backup = h.broker.back_up()
        await h.publish("a", 3)
        h.broker.gates["history"] = asyncio.Event()
        polling = asyncio.create_task(poll(h, "a", cursor=await h.cursor("a", position)))
        await settled()
        if is_rolled_back:
            h.broker.restore(backup)
        h.broker.gates["history"].set()
        await settled(200)
        assert h.broker.count("history") <= (6 if is_rolled_back else 1)
        polled = await polling
        (*_, newest, end), _ = decode(polled.frames)
        assert newest["data"] == (2 if is_rolled_back else 3)
        assert end["type"] == "replay_complete"
        assert polled.complete
