"""Hands frames to the transports of their routes, and says of each what became of it."""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from graphlib import CycleError, TopologicalSorter
from typing import TYPE_CHECKING, Any, Final

from msgspec import Struct

from tidegate.errors import EventBusError
from tidegate.events.middleware.base import Answers, fitting, overriding, send_through
from tidegate.events.transports.memory import MemoryTransport

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
    from contextlib import AbstractContextManager

    from tidegate.events.middleware.base import Middleware
    from tidegate.events.transports.base import Frame, Transport

__all__ = ["NO_TX", "SendResult", "Senders"]

NO_TX: Final[Any] = type("NoTx", (), {"__repr__": lambda _: "<no transaction>"})()
"""Stands for no transaction, which ``None`` does not: it is what a forgotten one looks like."""


class SendResult(Struct, frozen=True):
    """What a transport did with an event. Handlers are another matter."""

    transport: str
    """Its name."""
    accepted: bool
    """Whether it took the event."""
    error: BaseException | None = None
    """Why it did not."""


class Senders:
    """The ways to all transports, through the middlewares.

    Args:
        transports: by name.
        middlewares: the outermost first.
        timeout: how long one transport may take for a publish, in seconds.
        waiting: entered while a frame waits for room in the queues of this process; without it the
            frame is refused.
    """

    def __init__(
        self,
        transports: Mapping[str, Transport],
        middlewares: Sequence[Middleware],
        timeout: float,
        *,
        waiting: Callable[[], AbstractContextManager[None]] | None = None,
    ) -> None:
        self._transports = transports
        self._middlewares = middlewares
        self._timeout = timeout
        self._sends = {name: self._way(name, one.publish) for name, one in transports.items()}
        for name, one in transports.items():
            if waiting is not None and type(one) is MemoryTransport:
                self._sends[name] = self._way(name, partial(one.publish, waiting=waiting))
        # Where nothing is around it, what has room takes a frame without any waiting.
        plain = not overriding(middlewares, "around_send")
        self._puts: dict[tuple[str, ...], tuple[Callable[[Frame], bool], SendResult]] = {
            (name,): (one.put, SendResult(name, accepted=True))
            for name, one in transports.items()
            if plain and type(one) is MemoryTransport
        }

    def send_now(self, frame: Frame, names: tuple[str, ...]) -> list[SendResult] | None:
        """Give a frame to transports if that is possible without waiting; else do nothing."""
        found = self._puts.get(names)
        return [found[1]] if found is not None and found[0](frame) else None

    async def send(
        self, frame: Frame, names: Sequence[str], tx: Any = NO_TX, *, timed: bool = True
    ) -> list[SendResult]:
        """Give a frame to transports, one after another, whatever the ones before did.

        Args:
            frame: the frame.
            names: those of the transports.
            tx: the caller's transaction.
            timed: whether a transport has a limited time for it, which takes an event loop.

        Raises:
            Exception: why the first one refused that did. Its ``results`` are those of all.
        """
        frames = (frame,)
        results = [(await self._ask(name, frames, tx, timed=timed))[0] for name in names]
        _raise_first(results, results)
        return results

    def send_to(self, name: str, frames: Sequence[Frame]) -> Awaitable[Answers]:
        """Publish frames to one transport, regardless of their routes."""
        return self._sends[name](frames)

    def send_here(self, frame: Frame, names: Sequence[str], tx: Any) -> list[SendResult]:
        """Do `send` without an event loop, in a transaction that is not awaited.

        Raises:
            RuntimeError: a transport or a middleware has to wait for something.
        """
        sending = self.send(frame, names, tx, timed=False)
        try:
            sending.send(None)
        except StopIteration as done:
            results: list[SendResult] = done.value
            return results
        sending.close()
        raise RuntimeError(
            f"a transport or middleware waits as {frame.envelope.type} is published, and there is "
            "no event loop here; await bus.publish() in one"
        )

    async def send_all(
        self, frames: Sequence[tuple[Frame, Sequence[str]] | None], tx: Any = NO_TX
    ) -> list[list[SendResult]]:
        """Give frames to their transports, in the order of their routes. See `send`.

        Each transport is asked once, unless one route names two in another order than the next.

        Args:
            frames: each with the names of its transports; ``None`` for one that was dropped.
            tx: the caller's transaction.
        """
        results: list[list[SendResult]] = [[] for _ in frames]
        routed = [(place, *one) for place, one in enumerate(frames) if one is not None]
        for name, part in _in_turn(routed):
            answers = await self._ask(name, [frame for _, frame, _ in part], tx)
            for (place, _, _), answer in zip(part, answers, strict=True):
                results[place].append(answer)
        _raise_first((one for several in results for one in several), results)
        return results

    async def _ask(
        self, name: str, frames: Sequence[Frame], tx: Any, *, timed: bool = True
    ) -> list[SendResult]:
        if tx is NO_TX:
            send = self._sends[name]
        else:
            send = self._way(name, self._within(name, tx), timed=timed)
        try:
            answers = await send(frames)
        except Exception as error:  # noqa: BLE001 - the other transports are asked all the same
            return [SendResult(name, accepted=False, error=error)] * len(frames)
        return [SendResult(name, answer is None, answer) for answer in answers]

    def _way(
        self,
        name: str,
        publish: Callable[[Sequence[Frame]], Awaitable[Answers]],
        *,
        timed: bool = True,
    ) -> Callable[[Sequence[Frame]], Awaitable[Answers]]:
        async def ask(frames: Sequence[Frame]) -> Answers:
            if timed:
                async with asyncio.timeout(self._timeout):
                    answers = await publish(frames)
            else:
                answers = await publish(frames)
            if not fitting(answers, frames):
                raise EventBusError(
                    f"transport {name} answered {answers!r:.80} to {len(frames)} events, and not "
                    "once to each"
                )
            return answers

        # That one keeps the time itself, and can say what it waited for.
        ours = type(self._transports[name]) is MemoryTransport
        return send_through(self._middlewares, name, publish if ours else ask)

    def _within(self, name: str, tx: Any) -> Callable[[Sequence[Frame]], Awaitable[Answers]]:
        def publish(frames: Sequence[Frame]) -> Awaitable[Answers]:
            answers: Awaitable[Answers] = self._transports[name].publish_tx(tx, frames)  # type: ignore[attr-defined]
            return answers

        return publish


_Routed = tuple[int, "Frame", "Sequence[str]"]


def _in_turn(routed: Sequence[_Routed]) -> Iterator[tuple[str, Sequence[_Routed]]]:
    """Which transport is asked next, and with what."""
    order: TopologicalSorter[str] = TopologicalSorter()
    for names in dict.fromkeys(tuple(names) for _, _, names in routed):
        for index, name in enumerate(names):
            order.add(name, *names[:index])
    try:
        for name in [*order.static_order()]:
            yield name, [one for one in routed if name in one[2]]
    except CycleError:  # one event after another is in the order of all routes
        for one in routed:
            for name in one[2]:
                yield name, [one]


def _raise_first(results: Iterable[SendResult], all_results: Sequence[Any]) -> None:
    for one in results:
        if one.error is not None:
            if not isinstance(one.error, BaseException):
                raise EventBusError(
                    f"transport {one.transport}, or a middleware around it, answered "
                    f"{one.error!r:.80}: it is to be None for an event that was taken, and else an "
                    "exception"
                )
            with contextlib.suppress(AttributeError):  # it may have slots
                one.error.results = all_results  # type: ignore[attr-defined]
            raise one.error
