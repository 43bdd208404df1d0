import asyncio
import logging

import pytest

from tests.support.servers import eventually
from tidegate._internal.tasks import Jobs, on_the_second


@pytest.fixture
async def jobs():
    jobs = Jobs(logging.getLogger("tidegate.test"))
    yield jobs
    await jobs.cancel_tasks()


async def test_unexpected_error_is_logged_once_and_retried(jobs, caplog):
    errors = [KeyError("first"), KeyError("second"), KeyError("third")]
    problems = []

    async def job():
        problems.append(jobs.problem)
        if errors:
            raise errors.pop(0)

    jobs.repeat("The job", job, 3000, retry=0.001)
    await eventually(lambda: len(problems) == 4 and jobs.problem is None)
    assert problems == [None, "'first'", "'second'", "'third'"]
    assert caplog.messages == ["The job failed, retrying: 'first'"]


async def test_pause_waits_for_a_run_and_defers_the_next(jobs):
    runs, finish = [], asyncio.Event()

    async def job():
        runs.append(1)
        await finish.wait()

    run_now = jobs.repeat("The job", job, 3000)
    await eventually(lambda: jobs.busy)
    pausing = asyncio.create_task(jobs.pause())
    run_now()
    await asyncio.sleep(0.01)
    assert not pausing.done()
    finish.set()
    await pausing
    await asyncio.sleep(0.01)
    assert len(runs) == 1
    jobs.resume()
    await eventually(lambda: len(runs) == 2)


async def test_job_that_turns_its_cancellation_into_an_error_ends(jobs, caplog):
    async def job():
        try:
            await asyncio.Future()
        except asyncio.CancelledError:
            raise OSError from None

    jobs.repeat("The job", job, 0)
    await eventually(lambda: jobs.busy)
    done, _ = await asyncio.wait(jobs.cancel(), timeout=20)
    assert len(done) == 1
    assert caplog.messages == []


async def test_pauses_end_on_the_same_fraction_of_a_second(monkeypatch):
    ends = set()
    with monkeypatch.context() as patch:
        for now, seconds in (100.0, 1), (100.3, 2.5), (107.9, 3):
            patch.setattr(asyncio.get_running_loop(), "time", lambda now=now: now)
            ends.add(round((now + on_the_second(seconds)) % 1, 4) % 1)
    assert len(ends) == 1
    assert on_the_second(0.25) == 0.25
