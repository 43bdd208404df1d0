"""SQLite work that runs in another thread."""

import asyncio
import threading

import pytest

from tidegate.events.sql.database import BackgroundDatabase


@pytest.mark.parametrize(("delay", "expected"), [(60, "finished"), (0, "cancelled")])
async def test_cancelled_work_gets_time_to_finish(tmp_path, monkeypatch, delay, expected):
    monkeypatch.setattr("tidegate.events.sql.database._CANCEL_DELAY", delay)
    database, outcomes = BackgroundDatabase(f"sqlite:///{tmp_path}/app.db"), []
    started, proceed = threading.Event(), threading.Event()

    async def work():
        started.set()
        try:
            while not proceed.is_set():  # noqa: ASYNC110 - set in another thread
                await asyncio.sleep(0.001)
            outcomes.append("finished")
        except asyncio.CancelledError:
            outcomes.append("cancelled")

    task = asyncio.create_task(database.run(work()))
    await asyncio.to_thread(started.wait, 60)
    for _ in range(2):
        task.cancel()
        await asyncio.sleep(0.01)
    if delay:
        proceed.set()
    await asyncio.wait([task])
    await database.close()
    assert (task.cancelled(), outcomes) == (True, [expected])
