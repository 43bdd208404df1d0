"""The sources of a channel's snapshot."""

import asyncio

import msgspec
import pytest
from starlette.applications import Starlette
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from tests.gateway.support import Namespace, Reader, hub, settled
from tests.support.servers import eventually, serve_app
from tidegate.gateway.node.snapshots import fetch_snapshot, strip_line_breaks


async def test_no_source_returns_no_snapshot():
    async with hub() as h:
        assert await fetch_snapshot(h.broker, Namespace(), "a") is None


async def test_computed_snapshot_uses_head_before_the_call():
    async with hub() as h:
        (before,) = await h.publish("a", 1)

        async def provide(channel):
            await h.publish("a", 2)
            return ({"channel": channel},)

        snapshot = await fetch_snapshot(h.broker, Namespace(snapshot=provide), "a")
        assert snapshot.decoded() == {"channel": "a"}
        assert snapshot.position == before


async def test_provider_can_return_position_or_none():
    async with hub() as h:
        (first,) = await h.publish("a", 1)
        await h.publish("a", 2)
        named = await fetch_snapshot(h.broker, Namespace(snapshot=lambda _: (5, first)), "a")
        assert (named.decoded(), named.position) == (5, first)
        assert await fetch_snapshot(h.broker, Namespace(snapshot=lambda _: None), "a") is None


async def test_raw_json_loses_line_breaks():
    raw = b'{"a":\r\n [1.10,\n"\\n"]}'
    assert strip_line_breaks(raw) == b'{"a":[1.10,"\\n"]}'
    assert strip_line_breaks(b'{"a": 1}') == b'{"a": 1}'
    async with hub() as h:
        (position,) = await h.publish("a", 1)
        provided = Namespace(snapshot=lambda _: (msgspec.Raw(raw),))
        assert (await fetch_snapshot(h.broker, provided, "a")).state == b'{"a":[1.10,"\\n"]}'
        await h.broker.put_snapshot("a", raw, position)
        stored = await fetch_snapshot(h.broker, Namespace(snapshot="stored"), "a")
        assert (stored.state, stored.position) == (b'{"a":[1.10,"\\n"]}', position)


@pytest.mark.parametrize("state", [b"\n", b'"a\nb"', b"[1,\n", b"1\n2", b"x\r"])
def test_invalid_json_with_line_breaks_is_rejected(state):
    with pytest.raises(ValueError, match=r"JSON|truncated"):
        strip_line_breaks(state)


@pytest.mark.parametrize("state", [{"n": 1}, [1, 2], "text", 0, False])
async def test_provider_can_return_bare_state(state):
    async with hub() as h:
        (position,) = await h.publish("a", 1)
        snapshot = await fetch_snapshot(h.broker, Namespace(snapshot=lambda _: state), "a")
        assert (snapshot.decoded(), snapshot.position) == (state, position)


@pytest.mark.parametrize("state", [(), (1, "", 2)])
async def test_wrong_provider_tuple_raises_type_error(state):
    async with hub() as h:
        with pytest.raises(TypeError, match=r"\(state,\)"):
            await fetch_snapshot(h.broker, Namespace(snapshot=lambda _: state), "a")


async def test_concurrent_resyncs_share_one_provider_call():
    calls, done = [], asyncio.Event()

    async def provide(channel):
        calls.append(channel)
        await done.wait()
        return {"call": len(calls)}

    async with hub(Namespace(history_size=2, snapshot=provide)) as h:
        await h.publish("a", *range(5))
        readers = [Reader(await h.joined("a", cursor="damaged"))]
        await eventually(lambda: calls)
        for _ in range(3):
            readers.append(Reader(await h.joined("a", cursor="damaged")))
            await eventually(lambda: readers[-1].take().resyncs)
        done.set()
        for reader in readers:
            await reader.until_types("replay_complete")
            assert [frame.data["state"] for frame in reader.of("channel_snapshot")] == [{"call": 1}]
        assert calls == ["a"]


async def test_newer_client_gets_a_fresh_snapshot():
    calls, done = [], asyncio.Event()

    async def provide(channel):
        calls.append(channel)
        if len(calls) == 1:
            await done.wait()
        return {"call": len(calls)}

    async with hub(Namespace(history_size=1, snapshot=provide)) as h:
        await h.publish("a", 1)
        first = Reader(await h.joined("a", cursor="damaged"))
        await eventually(lambda: calls)
        await h.publish("a", 2, 3)
        later = Reader(await h.joined("a", cursor="damaged"))
        await eventually(lambda: later.take().resyncs)
        done.set()
        await first.until_types("replay_complete")
        await later.until_types("replay_complete")
        assert [frame.data["state"] for frame in later.of("channel_snapshot")] == [{"call": 2}]


async def test_webhook_receives_channel_and_head():
    asked = []

    async def state(request):
        asked.append(await request.json())
        return JSONResponse({"state": {"text": "a\nb"}})

    async def none(request):
        return Response(status_code=204)

    async def placed(request):
        return JSONResponse({"state": 1, "position": asked[0]["position"]})

    async def deep(request):
        return Response(b'{"state":%b%b}' % (b"[" * 512, b"]" * 512))

    async def broken(request):
        return Response(status_code=500)

    app = Starlette(
        routes=[
            Route(path, endpoint, methods=["POST"])
            for path, endpoint in (
                ("/state", state),
                ("/none", none),
                ("/placed", placed),
                ("/deep", deep),
                ("/broken", broken),
            )
        ]
    )
    async with hub() as h:
        with serve_app(app) as url:
            (position,) = await h.publish("a", 1)
            found = await fetch_snapshot(h.broker, Namespace(snapshot=f"{url}/state"), "a")
            assert found.state == b'{"text":"a\\nb"}'
            assert found.position == position
            head = (await h.broker.heads(["a"]))["a"]
            assert asked == [{"channel": "a", "epoch": head.epoch, "position": position}]
            assert await fetch_snapshot(h.broker, Namespace(snapshot=f"{url}/none"), "a") is None
            placed_at = await fetch_snapshot(h.broker, Namespace(snapshot=f"{url}/placed"), "a")
            assert placed_at.position == position
            with pytest.raises(ValueError, match="512 levels"):
                await fetch_snapshot(h.broker, Namespace(snapshot=f"{url}/deep"), "a")
            with pytest.raises(Exception, match="500"):
                await fetch_snapshot(h.broker, Namespace(snapshot=f"{url}/broken"), "a")


async def cancelled(_channel):
    task = asyncio.ensure_future(asyncio.sleep(60))
    task.cancel()
    await task


PROVIDERS = {
    "a cancelled task": cancelled,
    "a number as position": lambda channel: ({"x": 1}, 5),
    "a text that is no position": lambda channel: ({"x": 1}, "zzz"),
    "a position ahead of the head": lambda channel: ({"x": 1}, "~" * 16),
}


@pytest.mark.parametrize("provider", PROVIDERS.values(), ids=PROVIDERS)
async def test_streams_survive_a_failing_provider(provider):
    async with hub(Namespace(name="default", history_size=3, snapshot=provider)) as h:
        first = Reader(await h.joined("a"))
        await h.publish("a", 1)
        await first.events(1)
        cursor = first.cursor
        first.stream.abort()
        await h.publish("a", 2, 3, 4, 5)
        readers = [Reader(await h.joined("a", cursor=cursor)) for _ in range(4)]
        for reader in readers:
            await reader.events(3, 4, 5)
            assert reader.resyncs == ["ring_evicted"]
        await h.publish("a", 6)
        for reader in readers:
            await reader.events(3, 4, 5, 6)


async def test_stopped_node_starts_no_tasks():
    async with hub() as h:
        await h.joined("a")
        await h.node.stop()
        await h.broker.remove_history("a")
        await settled()
        assert not h.node._tasks
