"""`Sessions.start_task`: work that publishes by itself."""

import asyncio
import subprocess
import sys
import threading
from functools import partial

import pytest

from tidegate.errors import InvalidSessionId, RunCancelled
from tidegate.sessions import Sessions


async def publish(data, session):
    session.publish("step", data)


async def generate(session=None):
    yield "step", "a"


def history(session):
    events = session.channel.subscribe(last_event_id=0).take()
    return [(event.type, event.data) for event in events if event.id is not None]


def closed(reason):
    return "session_closed", {"sessionId": "job", "reason": reason}


async def test_a_task_replaces_a_closed_session_and_keeps_its_history(caplog):
    async with Sessions() as sessions:
        await sessions.start_task("job", partial(publish, "a")).wait()
        first = sessions.get("job")
        assert history(first) == [("step", "a"), closed("completed")]
        run = sessions.start_task(name="job", work=partial(publish, "b"))
        await run.wait()
        second = sessions.get("job")
        assert history(second) == [("step", "b"), closed("completed")]
        assert second.channel.epoch != first.channel.epoch
        assert run.cursor == f"{second.channel.epoch}-2"
    assert caplog.messages == []


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("method", ["publish", "publish_threadsafe"])
async def test_a_threads_events_reach_a_waiting_reader_before_the_end(method, fails):
    has_read = threading.Event()

    def work(session):
        send = session.publish if method == "publish" else session.channel.publish_threadsafe
        assert send("row", 0, meta={"from": "thread"}) is None
        assert has_read.wait(20)
        for row in range(1, 1000):
            send("row", row)
        if fails:
            raise OSError("secret")

    async with Sessions() as sessions:
        run = sessions.start_task("job", partial(asyncio.to_thread, work))
        received = []
        async for event in sessions.get("job").channel.subscribe(max_queued=2000):
            has_read.set()
            received.append((event.type, event.data))
    ending = [closed("completed")]
    if fails:
        ending = [("run_failed", {"error": "OSError"}), closed("failed")]
        assert isinstance(run.error, OSError)
    assert received == [("row", row) for row in range(1000)] + ending


async def test_publish_returns_its_event_on_the_loop_and_in_other_sessions():
    async def work(session):
        assert session.publish("step").id == 1

    async with Sessions() as sessions:
        await sessions.start_task("job", work).wait()
        event = await asyncio.to_thread(sessions.create("other").publish, "step")
        assert event.id == 1


async def test_overlapping_tasks_close_the_session_once_both_have_ended():
    may_end = asyncio.Event()

    async def slow(session):
        await may_end.wait()
        session.publish("step", "slow")

    async with Sessions() as sessions:
        first = sessions.start_task("job", slow)
        await sessions.start_task("job", partial(publish, "fast")).wait()
        may_end.set()
        await first.wait()
        expected = [("step", "fast"), ("step", "slow"), closed("completed")]
        assert history(sessions.get("job")) == expected


@pytest.mark.parametrize("has_started", [False, True])
async def test_a_cancelled_task_closes_its_session(has_started):
    calls = []

    async def work(session):
        calls.append(session)
        await asyncio.Event().wait()

    async with Sessions() as sessions:
        run = sessions.start_task("job", work)
        if has_started:
            await asyncio.sleep(0)
        run.cancel()
        with pytest.raises(RunCancelled):
            await run.wait()
        assert history(sessions.get("job")) == [closed("cancelled")]
        assert calls == ([sessions.get("job")] if has_started else [])


@pytest.mark.parametrize(
    ("build_work", "fix"),
    [
        (lambda: publish("b", None), "not a coroutine object"),
        (generate, r"Use start\("),
        (lambda: generate, r"Use start\("),
        (lambda: None, "a function of the session, not NoneType"),
    ],
    ids=["coroutine", "generator", "generator function", "none"],
)
async def test_wrong_work_is_refused_and_keeps_the_closed_session(build_work, fix):
    async with Sessions() as sessions:
        await sessions.start_task("job", partial(publish, "a")).wait()
        before = sessions.get("job")
        with pytest.raises(TypeError, match=fix):
            sessions.start_task("job", build_work())
        assert sessions.list() == [before]


async def test_a_plain_function_fails_with_the_fix():
    async with Sessions() as sessions:
        with pytest.raises(TypeError, match=r"asyncio\.to_thread"):
            await sessions.start_task("job", lambda session: None).wait()
        assert history(sessions.get("job"))[-1] == closed("failed")


async def test_a_task_needs_a_valid_name_the_loop_and_the_lifespan():
    work = partial(publish, "a")
    async with Sessions() as sessions:
        with pytest.raises(InvalidSessionId):
            sessions.start_task("my chat", work)
        with pytest.raises(RuntimeError, match="async def"):
            await asyncio.to_thread(sessions.start_task, "job", work)
        assert sessions.list() == []
    with pytest.raises(RuntimeError, match="async with sessions"):
        sessions.start_task("job", work)


@pytest.mark.parametrize("is_closed_by_task", [False, True])
async def test_the_warning_about_a_closed_name_names_start_task(caplog, is_closed_by_task):
    async with Sessions() as sessions:
        if is_closed_by_task:
            await sessions.start_task("job", partial(publish, "a")).wait()
        else:
            sessions.create("job").channel.close()
        sessions.create("job").publish("step")
    (message,) = caplog.messages
    assert "sessions.start_task(name, work)" in message


async def exit_on_the_loop(session):
    sys.exit(2)


async def exit_in_a_thread(session):
    await asyncio.to_thread(sys.exit, 2)


@pytest.mark.parametrize("work", [exit_on_the_loop, exit_in_a_thread])
async def test_work_that_exits_fails_only_its_session(work):
    async with Sessions() as sessions:
        with pytest.raises(RuntimeError, match=r"sys\.exit") as raised:
            await sessions.start_task("job", work).wait()
        assert raised.value.__cause__.code == 2
        failure = "run_failed", {"error": "SystemExit"}
        assert history(sessions.get("job")) == [failure, closed("failed")]


SIGNALLED = """
import asyncio, signal, sys
from tidegate import Sessions

async def work(session):
    for _ in range(int(sys.argv[1])):
        signal.raise_signal(signal.SIGTERM)

async def main():
    async with Sessions() as sessions:
        await sessions.start_task("job", work).wait()
        await asyncio.Event().wait()

signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("signals", ["1", "2"])
def test_a_signal_handler_that_interrupts_the_work_still_ends_the_process(signals):
    process = subprocess.run([sys.executable, "-c", SIGNALLED, signals], timeout=60, check=False)
    assert process.returncode == 7
