"""Stops the components of a bus in order, within one deadline."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, cast

from tidegate.errors import EventBusError, ShutdownTimeout
from tidegate.events.consumer import ConsumerTransport
from tidegate.events.dispatch import finish
from tidegate.events.transports.hooks import find_bind
from tidegate.events.transports.memory import MemoryTransport

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable, Sequence

    from tidegate.events.background import Background
    from tidegate.events.dispatch import Dispatcher
    from tidegate.events.transports.base import RelayTransport, Transport


_GRACE: Final = 0.25
"""Extra seconds after the deadline for cancelling handlers and reporting failures."""


class Stoppable(Protocol):
    """A component that can be stopped."""

    @property
    def name(self) -> str:
        """The name shown in `ShutdownTimeout`."""

    async def stop(self, timeout: float) -> None:  # noqa: ASYNC109 - a grace period
        """Finish pending work within ``timeout`` seconds."""


class _Step(NamedTuple):
    name: str
    stop: Callable[..., Coroutine[Any, Any, None]]


class _Queue(Protocol):
    """A component that owns dispatchers."""

    @property
    def dispatchers(self) -> Sequence[Dispatcher]:
        """The current dispatchers."""


class Queues:
    """The in-process queues. They stop together, because handlers publish across them."""

    name = "handlers"

    def __init__(self, queues: Sequence[_Queue]) -> None:
        self._queues = queues

    async def stop(self, timeout: float) -> None:  # noqa: ASYNC109 - a grace period
        """Drain all queues, and abort them after ``timeout`` seconds."""
        await finish([one for queue in self._queues for one in queue.dispatchers], timeout)


def check_caller(transports: Iterable[Transport]) -> None:
    """Raise `RuntimeError` if a handler is awaiting the shutdown, which would deadlock."""
    for one in transports:
        if isinstance(one, MemoryTransport | ConsumerTransport) and any(
            queue.is_here for queue in one.dispatchers
        ):
            raise RuntimeError(
                "a handler cannot await bus.stop(), which waits for the handler; use "
                "asyncio.create_task(bus.stop())"
            )


async def stop_in_order(
    background: Background, transports: Iterable[Transport], deadline: float
) -> list[Exception]:
    """Stop background publishing and transports by ``deadline`` (loop time). Return the errors.

    Relays stop first. Handlers may publish until all in-process queues are empty. Cancellation
    stops everything immediately.
    """
    relays: list[Stoppable] = []
    last: list[Transport] = []
    others: list[Stoppable] = []
    queues: list[Background | MemoryTransport] = [background]
    for one in transports:
        if one.capabilities.relays:
            relays.append(_Step(one.name, cast("RelayTransport", one).stop_relay))
            last.append(one)
        elif one.capabilities.publish_only:
            # Without bind() it may forward events by itself, so it stops before its targets.
            (last if find_bind(one) else relays).append(one)
        elif isinstance(one, MemoryTransport):
            queues.append(one)
        elif isinstance(one, ConsumerTransport):
            others.append(_Step(one.name, one.stop_consuming))
            last.append(one)
        else:
            others.append(one)
    phases: list[Sequence[Stoppable]] = [relays, [Queues(queues), *others], [*queues, *last]]
    time = asyncio.get_running_loop().time
    problems: list[Exception] = []
    try:
        await background.settle(deadline - time())
        for some in phases:
            problems += await stop_all(some, deadline - time())
    except asyncio.CancelledError:
        for some in phases:
            await stop_all(some, 0)
        raise
    return problems


async def stop_all(some: Sequence[Stoppable], timeout: float) -> list[Exception]:  # noqa: ASYNC109
    """Stop components concurrently and return their errors.

    Those still stopping are cancelled after ``timeout`` seconds, or when this call is cancelled.
    """
    timeout = max(timeout, 0)
    tasks = {asyncio.create_task(one.stop(timeout)): one for one in some}
    if not tasks:
        return []
    problems: list[Exception] = []
    try:
        done, rest = await asyncio.wait(tasks, timeout=timeout + _GRACE / 2)
        if rest:
            # A handler may have blocked the loop until now. Allow time to report which one.
            done |= (await asyncio.wait(rest, timeout=_GRACE / 2))[0]
        for task, one in tasks.items():
            if task not in done:
                problems.append(ShutdownTimeout(timeout, [one.name]))
            elif task.cancelled():
                # The component awaited a task that it had cancelled itself.
                problem = "raised CancelledError; catch it when awaiting cancelled tasks"
                problems.append(EventBusError(f"the stop of {one.name} {problem}"))
            elif isinstance(error := task.exception(), Exception):
                problems.append(error)
    finally:
        late = [task for task in tasks if not task.done()]
        for task in late:
            task.cancel()
        if late:
            await asyncio.wait(late, timeout=_GRACE)
    return problems


def combine_errors(problems: Sequence[Exception], timeout: float) -> Exception | None:
    """Merge timeouts into one `ShutdownTimeout`, and several errors into an `ExceptionGroup`."""
    late = [one for one in problems if isinstance(one, ShutdownTimeout)]
    others = [one for one in problems if not isinstance(one, ShutdownTimeout)]
    if late:
        names = dict.fromkeys(name for one in late for name in one.handlers)
        others.insert(0, ShutdownTimeout(timeout, list(names)))
    if len(others) > 1:
        return ExceptionGroup("the bus did not stop gracefully", others)
    return others[0] if others else None
