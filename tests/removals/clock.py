"""Runs whole applications in simulated time, without replacing anything in the `time` module."""

import asyncio
import time
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import patch

from tests.chaos.seeds import pin_to_seed
from tests.support.simulation import SimulatedLoop


def now():
    return asyncio.get_running_loop().time()


def simulate(main, seed):
    """Like `run_simulated`, but Tidegate's monotonic clock also follows the loop."""
    with asyncio.Runner(loop_factory=SimulatedLoop) as runner:
        loop_clock = SimpleNamespace(monotonic=runner.get_loop().time)
        with pin_to_seed(seed), patch("tidegate._internal.clock.time", loop_clock):
            return runner.run(main)


@asynccontextmanager
async def wait_for_threads():
    """Let simulated time pass at a tenth of the real rate.

    `Live` uses its database in threads when it starts and stops. The loop would otherwise jump to
    their timeouts at once. Time cannot stand still either, because a stop may wait for a timer.
    """

    async def hold_back():
        while True:
            time.sleep(0.001)  # noqa: ASYNC251 - lets the threads run
            await asyncio.sleep(0.0001)

    task = asyncio.create_task(hold_back())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])
