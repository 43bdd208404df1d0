"""What can be done around publishes and handlers, and in which order."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final

from msgspec import Struct

if TYPE_CHECKING:
    from tidegate.events.envelope import Envelope
    from tidegate.events.transports.base import Frame, Receipt

__all__ = [
    "Answers",
    "Delivery",
    "Handle",
    "Middleware",
    "Send",
    "check_hooks",
    "fitting",
    "handle_through",
    "in_order",
    "overriding",
    "send_through",
]

Answers = Sequence[BaseException | None]
"""For each frame ``None``, or why the transport refused it."""

_AROUND: Final = ("around_send", "around_handle")
_HOOKS: Final = ("prepare", *_AROUND)


class Delivery(Struct, frozen=True, kw_only=True):
    """An event that is about to be handled."""

    envelope: Envelope
    """The event, as its ``payload``, with its metadata."""
    handler: str
    """The name of the handler."""
    group: str | None
    """The group of the subscription."""
    transport: str
    """Where the event came from."""
    attempt: int
    """1 at the first time."""
    receipt: Receipt | None = None
    """For the inbox; see `Receipt`."""


Send = Callable[..., Awaitable[Answers]]
"""Hands the frames to the transport; with an argument, those instead."""

Handle = Callable[[Delivery], Awaitable[None]]
"""Calls the handler."""


class Middleware:
    """The root of middlewares: one does nothing until it overrides a hook.

    Attributes:
        order: those with a lower one are further out, and see an event first; equal ones are in
            the order in which they were given. Tidegate's own have -100 (recover), -50 (tracing),
            -25 (logging) and 0 (metrics).
    """

    order: int = 0

    def prepare(self, envelope: Envelope) -> Envelope | None:
        """Return an event as it is to be sent, or ``None`` to drop it, before any is sent.

        It must not wait. What it raises, the publisher gets, and nothing is sent.
        """
        return envelope

    async def around_send(
        self,
        transport: str,  # noqa: ARG002 - for those who override it
        frames: Sequence[Frame],
        send: Send,
    ) -> Answers:
        """Do something before and after one transport is given the frames of a publish.

        What ``send`` returns says which of them the transport refused; it raises if the transport
        could not be asked. If this returns ``None`` after that, it stands for this too.
        """
        return await send(frames)

    async def around_handle(self, delivery: Delivery, handle: Handle) -> None:
        """Do something before and after a handler is called. If this raises, the event failed."""
        await handle(delivery)


def check_hooks(middleware: Middleware) -> None:
    """Refuse what is no middleware, or has a hook that cannot be called as such.

    Raises:
        TypeError: it has no hook, its `Middleware.prepare` waits, or one around something is a
            generator.
    """
    if not any(hasattr(middleware, hook) for hook in _HOOKS):
        raise TypeError(f"{middleware!r:.80} is no middleware: it has none of {', '.join(_HOOKS)}")
    prepare = getattr(middleware, "prepare", None)
    if inspect.iscoroutinefunction(prepare) or _yields(prepare):
        raise TypeError(
            f"{_name(middleware, 'prepare')} is to return the envelope at once: make it a plain def"
        )
    for hook in _AROUND:
        if _yields(getattr(middleware, hook, None)):
            raise TypeError(
                f"{_name(middleware, hook)} has a yield: make it an async def that awaits its last "
                "argument in that place"
            )


def fitting(answers: object, frames: Sequence[Frame]) -> bool:
    """Whether there is one answer for each frame."""
    return isinstance(answers, (list, Sequence)) and len(answers) == len(frames)


def in_order(middlewares: Iterable[Middleware]) -> list[Middleware]:
    """The outermost first."""
    return sorted(middlewares, key=lambda one: getattr(one, "order", 0))


def overriding(middlewares: Iterable[Middleware], hook: str) -> list[Middleware]:
    """Those that do something in a hook: the others would only take time."""
    own = getattr(Middleware, hook)
    return [
        one
        for one in middlewares
        if getattr(type(one), hook, own) is not own or hook in getattr(one, "__dict__", ())
    ]


def send_through(
    middlewares: Sequence[Middleware],
    transport: str,
    publish: Callable[[Sequence[Frame]], Awaitable[Answers]],
) -> Callable[[Sequence[Frame]], Awaitable[Answers]]:
    """Put `Middleware.around_send` of middlewares, the outermost first, around a publish."""
    for one in reversed(overriding(middlewares, "around_send")):
        publish = _sending(one, transport, publish)
    return publish


def handle_through(middlewares: Sequence[Middleware], handle: Handle) -> Handle:
    """Put `Middleware.around_handle` of middlewares, the outermost first, around a handler."""
    for one in reversed(overriding(middlewares, "around_handle")):
        handle = _handling(one, handle)
    return handle


def _sending(
    middleware: Middleware,
    transport: str,
    publish: Callable[[Sequence[Frame]], Awaitable[Answers]],
) -> Callable[[Sequence[Frame]], Awaitable[Answers]]:
    around = _awaitable(middleware, "around_send")

    async def through(frames: Sequence[Frame]) -> Answers:
        sent: Answers | None = None

        async def send(others: Sequence[Frame] | None = None) -> Answers:
            nonlocal sent
            sent = await publish(frames if others is None else others)
            return sent

        returned: Answers | None = await around(transport, frames, send)
        # One that forgot to return them has given the events to the transport all the same.
        answers = sent if returned is None else returned
        if answers is None or not fitting(answers, frames):
            raise TypeError(
                f"{_name(middleware, 'around_send')} returned {answers!r:.80} for {len(frames)} "
                "events: return what `await send()` does, which has one answer for each"
            )
        return answers

    return through


def _handling(middleware: Middleware, handle: Handle) -> Handle:
    around = _awaitable(middleware, "around_handle")
    return lambda delivery: around(delivery, handle)


def _awaitable(middleware: Middleware, hook: str) -> Callable[..., Awaitable[Any]]:
    """A hook, whose result can be awaited; of a plain function that is seen at each call only."""
    around: Callable[..., Awaitable[Any]] = getattr(middleware, hook)
    if inspect.iscoroutinefunction(around):
        return around

    def call(*arguments: Any) -> Awaitable[Any]:
        result = around(*arguments)
        if not inspect.isawaitable(result):
            raise TypeError(f"{_name(middleware, hook)} does not wait: make it an async def")
        return result

    return call


def _yields(hook: object) -> bool:
    return inspect.isgeneratorfunction(hook) or inspect.isasyncgenfunction(hook)


def _name(middleware: Middleware, hook: str) -> str:
    return f"{type(middleware).__qualname__}.{hook}"
