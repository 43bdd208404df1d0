"""Stops the components of a bus in order, within one deadline."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, cast

from tidegate.errors import EventBusError, ShutdownTimeout
from tidegate.events.consume.consumer import ConsumerTransport
from tidegate.events.consume.dispatch import finish
from tidegate.events.transports.hooks import find_bind
from tidegate.events.transports.memory import MemoryTransport

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable, Sequence

    from tidegate.events.consume.dispatch import Dispatcher
    from tidegate.events.publish.background import Background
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
        await finish(
            [dispatcher for queue in self._queues for dispatcher in queue.dispatchers], timeout
        )


def check_caller(transports: Iterable[Transport]) -> None:
    """Raise `RuntimeError` if a handler is awaiting the shutdown, which would deadlock."""
    for transport in transports:
        if isinstance(transport, MemoryTransport | ConsumerTransport) and any(
            queue.is_here for queue in transport.dispatchers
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
    for transport in transports:
        if transport.capabilities.relays:
            relays.append(_Step(transport.name, cast("RelayTransport", transport).stop_relay))
            last.append(transport)
        elif transport.capabilities.publish_only:
            # Without bind() it may forward events by itself, so it stops before its targets.
            (last if find_bind(transport) else relays).append(transport)
        elif isinstance(transport, MemoryTransport):
            queues.append(transport)
        elif isinstance(transport, ConsumerTransport):
            others.append(_Step(transport.name, transport.stop_consuming))
            last.append(transport)
        else:
            others.append(transport)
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
    tasks = {asyncio.create_task(stoppable.stop(timeout)): stoppable for stoppable in some}
    if not tasks:
        return []
    problems: list[Exception] = []
    try:
        done, rest = await asyncio.wait(tasks, timeout=timeout + _GRACE / 2)
        if rest:
            # A handler may have blocked the loop until now. Allow time to report which one.
            done |= (await asyncio.wait(rest, timeout=_GRACE / 2))[0]
        for task, stoppable in tasks.items():
            if task not in done:
                problems.append(ShutdownTimeout(timeout, [stoppable.name]))
            elif task.cancelled():
                # The component awaited a task that it had cancelled itself.
                problem = "raised CancelledError; catch it when awaiting cancelled tasks"
                problems.append(EventBusError(f"the stop of {stoppable.name} {problem}"))
            else:
                error = task.exception()
                if isinstance(error, Exception):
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
    late = [problem for problem in problems if isinstance(problem, ShutdownTimeout)]
    others = [problem for problem in problems if not isinstance(problem, ShutdownTimeout)]
    if late:
        names = dict.fromkeys(name for overrun in late for name in overrun.handlers)
        others.insert(0, ShutdownTimeout(timeout, list(names)))
    if len(others) > 1:
        return ExceptionGroup("the bus did not stop gracefully", others)
    return others[0] if others else None
