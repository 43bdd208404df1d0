"""Ends the parts of a bus, in order and within one deadline."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, cast

from tidegate.errors import EventBusError, ShutdownTimeout
from tidegate.events.consumer import ConsumerTransport
from tidegate.events.dispatch import finish
from tidegate.events.transports.memory import MemoryTransport

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable, Sequence

    from tidegate.events.background import Background
    from tidegate.events.dispatch import Dispatcher
    from tidegate.events.transports.base import RelayTransport, Transport

__all__ = ["Queues", "Stoppable", "as_one", "check_caller", "end_all", "end_in_order"]

_GRACE: Final = 0.25
"""Seconds beyond its deadline that one may take: it cancels handlers then, and reports."""


class Stoppable(Protocol):
    """What can be stopped."""

    @property
    def name(self) -> str:
        """What it is called."""

    async def stop(self, timeout: float) -> None:  # noqa: ASYNC109 - it ends in good order
        """Finish its work, within so many seconds."""


class _Step(NamedTuple):
    name: str
    stop: Callable[..., Coroutine[Any, Any, None]]


class _Queue(Protocol):
    """What has dispatchers."""

    @property
    def dispatchers(self) -> Sequence[Dispatcher]:
        """Those that it has now."""


class Queues:
    """Queues of this process, which can only end together: handlers of one publish to another."""

    name = "handlers"

    def __init__(self, queues: Sequence[_Queue]) -> None:
        self._queues = queues

    async def stop(self, timeout: float) -> None:  # noqa: ASYNC109 - it ends in good order
        """Let them do their work, until none has any; end it after ``timeout`` seconds."""
        await finish([one for queue in self._queues for one in queue.dispatchers], timeout)


def check_caller(transports: Iterable[Transport]) -> None:
    """Refuse that a handler of these waits for their end, which waits for the handler.

    Raises:
        RuntimeError: one does.
    """
    for one in transports:
        if isinstance(one, MemoryTransport | ConsumerTransport) and any(
            queue.is_here for queue in one.dispatchers
        ):
            raise RuntimeError(
                "a handler cannot await bus.stop(), which waits for the handler; a task of its own "
                "can: asyncio.create_task(bus.stop())"
            )


async def end_in_order(
    background: Background, transports: Iterable[Transport], deadline: float
) -> list[Exception]:
    """Stop a bus's publishes in the background and its transports; return what went wrong.

    First those transports that relay to others. Handlers may publish until all queues of this
    process are empty. If this is cancelled, there is no more time for anything.

    Args:
        background: the former.
        transports: the latter.
        deadline: by the loop's clock.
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
            (last if hasattr(one, "bind") else relays).append(one)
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
            problems += await end_all(some, deadline - time())
    except asyncio.CancelledError:
        for some in phases:
            await end_all(some, 0)
        raise
    return problems


async def end_all(some: Sequence[Stoppable], timeout: float) -> list[Exception]:  # noqa: ASYNC109
    """Stop several at once, and return what went wrong.

    One that takes longer than ``timeout`` seconds is cancelled, and so are all if this is.
    """
    timeout = max(timeout, 0)
    tasks = {asyncio.create_task(one.stop(timeout)): one for one in some}
    if not tasks:
        return []
    problems: list[Exception] = []
    try:
        done, rest = await asyncio.wait(tasks, timeout=timeout + _GRACE / 2)
        if rest:
            # A handler may have blocked the event loop all the while: now they can say whose it is.
            done |= (await asyncio.wait(rest, timeout=_GRACE / 2))[0]
        for task, one in tasks.items():
            if task not in done:
                problems.append(ShutdownTimeout(timeout, [one.name]))
            elif task.cancelled():
                # Not by us: it waited for a task of its own that it had cancelled.
                problem = "raised CancelledError; let it catch that of the tasks that it cancels"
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


def as_one(problems: Sequence[Exception], timeout: float) -> Exception | None:
    """What to raise: one `ShutdownTimeout` with all names, and a group if there is more."""
    late = [one for one in problems if isinstance(one, ShutdownTimeout)]
    others = [one for one in problems if not isinstance(one, ShutdownTimeout)]
    if late:
        names = dict.fromkeys(name for one in late for name in one.handlers)
        others.insert(0, ShutdownTimeout(timeout, list(names)))
    if len(others) > 1:
        return ExceptionGroup("the bus did not stop in good order", others)
    return others[0] if others else None
