"""Tasks that start immediately, like those of Python 3.12's `asyncio.eager_task_factory`."""

from __future__ import annotations

import asyncio
import types


def eager_task_factory(loop, coro, **options):
    """Run a coroutine until it first suspends, and the rest in a task.

    Unlike the real factory, this does not set `asyncio.current_task`. It suits coroutines that
    start by waiting.
    """
    try:
        first = coro.send(None)
    except StopIteration as end:
        done = loop.create_future()
        done.set_result(end.value)
        return done
    return asyncio.Task(_rest(coro, first), loop=loop, **options)


async def _rest(coro, first):
    return await _steps(coro, first)


@types.coroutine
def _steps(coro, waits_for):
    try:
        while True:
            try:
                value = yield waits_for
            except BaseException as error:  # noqa: BLE001 - it is the coroutine's
                waits_for = coro.throw(error)
            else:
                waits_for = coro.send(value)
    except StopIteration as end:
        return end.value
