"""Synchronous sources, SDK streams and merging."""

import asyncio
import contextvars
import threading

import pytest
from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async

from tests.runs.support import Save, first_event, node, read, script
from tests.support.servers import eventually


class SyncStream:
    closed = 0

    def __iter__(self):
        yield "a"

    def close(self):
        self.closed += 1


class AsyncStream:
    closed = 0

    async def __aiter__(self):
        yield "a"

    async def close(self):
        self.closed += 1


class AsyncStreamWithSyncClose(AsyncStream):
    close = SyncStream.close


@pytest.mark.parametrize("stream", [SyncStream, AsyncStream, AsyncStreamWithSyncClose])
async def test_a_stream_is_closed_once_whether_or_not_it_is_read(stream):
    used, unused = stream(), stream()
    async with node() as runs:
        await runs.start("k", used, user=1)
        assert await read(await runs.start("k", unused, user=1, replace=False)) == (["a"], None)
    assert (used.closed, unused.closed) == (1, 1)


@pytest.mark.parametrize("source", ["text", {"a": 1}, script, None])
async def test_other_sources_are_rejected(source):
    async with node() as runs:
        with pytest.raises(TypeError, match="iterable of items"):
            await runs.start("k", source, user=1)


async def test_blocked_generators_delay_nothing_and_close_in_their_own_threads():
    released, threads = threading.Event(), []

    def answer():
        thread = threading.current_thread()
        try:
            yield "a"
            released.wait(60)
            yield "too late"
        finally:
            threads.append((thread, threading.current_thread()))

    async with node() as runs:
        # More than the default executor has threads.
        started = [await runs.start(str(number), answer(), user=1) for number in range(40)]
        for run in started:
            await first_event(run)
        for run in started:
            await run.stop()
            assert await read(run) == (["a"], "stopped")
        released.set()
        assert {await run.wait() for run in started} == {"stopped"}
    assert [first is last for first, last in threads] == [True] * 40
    await eventually(lambda: not any(thread.is_alive() for thread, _ in threads))


@pytest.mark.parametrize("error", [ValueError, SystemExit, StopAsyncIteration])
async def test_a_synchronous_generator_can_fail(error):
    def answer():
        yield "a"
        raise error

    async with node() as runs:
        assert await read(await runs.start("k", answer(), user=1)) == (["a"], "internal")


async def test_a_run_keeps_the_context_of_a_sync_view_but_not_its_thread():
    trace, returned, saved = contextvars.ContextVar("trace"), asyncio.Event(), []

    async def answer():
        await returned.wait()
        yield await sync_to_async(trace.get)()

    def view():
        trace.set("id")
        save = sync_to_async(lambda *outcome: saved.append(outcome))
        return async_to_sync(runs.start)("k", answer(), user=1, on_end=save)

    async with node() as runs:
        async with ThreadSensitiveContext():  # as Django does for each request
            run = await sync_to_async(view)()
        returned.set()
        await run.wait()
    assert saved == [("finished", ["id"])]


def join_text(previous, item):
    return previous + item if isinstance(previous, str) and isinstance(item, str) else None


@pytest.mark.parametrize(
    ("last", "code"), [(0.0, None), (ValueError(), "internal"), (600.0, "stopped")]
)
async def test_merging_keeps_first_tokens_order_and_the_last_token(last, code):
    save, expected = Save(), ["a", "bc", 1, "d", "ef"]
    async with node() as runs:
        source = script(*"abc", 1, *"def", last)
        run = await runs.start("k", source, user=1, merge=join_text, on_end=save)
        if code == "stopped":
            async for event in run.events():
                if event.data == "ef":
                    break
            await run.stop()
        assert await read(run) == (expected, code)
    assert save.saved[0][1] == expected


@pytest.mark.parametrize(
    ("merge", "code"),
    [(join_text, "too_large"), (lambda *_: object(), "internal"), (lambda *_: 1 / 0, "internal")],
)
async def test_a_merge_cannot_bypass_validation(merge, code):
    async with node(max_bytes=1000) as runs:
        run = await runs.start("k", script("a", "b", "c" * 1000, 600.0), user=1, merge=merge)
        assert await read(run) == (["a"], code)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("step", "level", "message"),
    [
        (OSError(), "ERROR", "cannot close"),
        (TimeoutError(), "ERROR", "cannot close"),
        (600.0, "WARNING", "has not closed within 5 s"),
    ],
)
async def test_a_close_that_fails_or_hangs_does_not_change_the_outcome(
    step, level, message, caplog
):
    class Stream(AsyncStream):
        async def close(self):
            await anext(script(step))

    async with node() as runs:
        run = await runs.start("k", Stream(), user=1)
        assert await asyncio.wait_for(read(run), 30) == (["a"], None)
    [record] = caplog.records
    assert (record.levelname, bool(record.exc_info)) == (level, level == "ERROR")
    assert message in record.message


async def test_a_blocked_generator_does_not_hold_back_on_end_or_the_stream(caplog):
    released, save = threading.Event(), Save()

    def answer():
        yield "a"
        released.wait(60)

    async with node() as runs:
        run = await runs.start("k", answer(), user=1, on_end=save)
        await first_event(run)
        await run.stop()
        assert await read(run) == (["a"], "stopped")
        released.set()
    assert save.saved == [("stopped", ["a"])]
    assert "did not stop" not in caplog.text
