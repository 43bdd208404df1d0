"""An application cancels a run's tasks: the partial answer is saved, or the loss is logged."""

import asyncio

from tests.runs.support import Save, first_event, node, script


async def start_tasks(runs, source, save):
    """Start a run, and return it with the tasks that it has added."""
    before = asyncio.all_tasks()
    run = await runs.start("k", source, user=1, on_end=save)
    await asyncio.sleep(0)
    return run, asyncio.all_tasks() - before


def cancel(tasks):
    for task in tasks:
        task.cancel()


async def test_on_end_receives_the_partial_answer():
    save = Save()
    async with node() as runs:
        run, tasks = await start_tasks(runs, script("partial", 600.0), save)
        await first_event(run)
        cancel(tasks)
        assert await run.wait() == "failed"
    assert save.saved == [("failed", ["partial"])]


async def test_on_end_survives_a_cancellation_during_the_generators_cleanup(monkeypatch):
    monkeypatch.setattr("tidegate.runs.producer._GRACE_SECONDS", 600)
    save = Save()

    async def answer():
        try:
            yield "partial"
            await asyncio.Event().wait()
        finally:
            await asyncio.Event().wait()

    async with node() as runs:
        run, tasks = await start_tasks(runs, answer(), save)
        await first_event(run)
        await run.stop()
        await asyncio.sleep(0.05)
        cancel(tasks)
        await run.wait()
    assert save.saved == [("stopped", ["partial"])]


async def test_a_cancelled_on_end_is_logged(caplog):
    save = Save(blocked=True)
    async with node() as runs:
        run, tasks = await start_tasks(runs, script("whole"), save)
        await asyncio.wait_for(save.started.wait(), 30)
        cancel(tasks)
        await run.wait()
        assert (await runs.get("k", user=1)).unsaved
    assert "did not complete: its task was cancelled" in caplog.text
