"""Middleware hooks and their composition."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final

from msgspec import Struct

from tidegate.events.model.envelope import Envelope  # noqa: TC001 - msgspec reads it
from tidegate.events.transports.base import Receipt  # noqa: TC001 - msgspec reads it

if TYPE_CHECKING:
    from tidegate.events.transports.base import Frame


Answers = Sequence[BaseException | None]
"""One result per frame: ``None`` if accepted, otherwise the error."""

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
    """The name of the delivering transport."""
    attempt: int
    """The attempt number, starting at 1."""
    receipt: Receipt | None = None
    """For the inbox; see `Receipt`."""


Send = Callable[..., Awaitable[Answers]]
"""Sends the frames to the transport. An optional argument replaces them."""

Handle = Callable[[Delivery], Awaitable[None]]
"""Calls the handler."""


class Middleware:
    """The middleware base class. Each hook does nothing by default.

    Attributes:
        order: lower values are further out and see an event first; ties keep the given order.
            Built-in values are -100 (recover), -50 (tracing), -25 (logging) and 0 (metrics).
    """

    order: int = 0

    def prepare(self, envelope: Envelope) -> Envelope | None:
        """Return the envelope to send, or ``None`` to drop it. Runs before anything is sent.

        It must not block. An exception propagates to the publisher, and nothing is sent. A dropped
        event is logged at ``INFO``.
        """
        return envelope

    async def around_send(
        self,
        transport: str,  # noqa: ARG002 - used by subclasses
        frames: Sequence[Frame],
        send: Send,
    ) -> Answers:
        """Wrap the sending of frames to one transport.

        ``send`` returns one result per frame, or raises if the whole call fails. If this hook
        returns ``None``, the result of ``send`` is used.

        Behind the outbox, this hook runs again each time the relay retries an event or repairs a
        broker's loss. Receivers recognize such repeats by their id, so if you replace an event's
        id, derive the new id from the old one.
        """
        return await send(frames)

    async def around_handle(self, delivery: Delivery, handle: Handle) -> None:
        """Wrap a handler call. An exception fails the delivery.

        Let the exceptions of ``handle`` propagate. Otherwise a failed event counts as handled.
        """
        await handle(delivery)


def check_hooks(middleware: Middleware) -> None:
    """Raise `TypeError` if there is no hook, ``prepare`` is async or a hook is a generator."""
    if not any(hasattr(middleware, hook) for hook in _HOOKS):
        raise TypeError(
            f"{middleware!r:.80} is not a middleware: it has none of {', '.join(_HOOKS)}"
        )
    prepare = getattr(middleware, "prepare", None)
    if inspect.iscoroutinefunction(prepare) or _yields(prepare):
        raise TypeError(
            f"{_name(middleware, 'prepare')} must return the envelope synchronously: make it "
            "a plain def"
        )
    for hook in _AROUND:
        if _yields(getattr(middleware, hook, None)):
            raise TypeError(
                f"{_name(middleware, hook)} has a yield: make it an async def that awaits its "
                "last argument instead"
            )


def fitting(answers: object, frames: Sequence[Frame]) -> bool:
    """Return whether there is one result per frame."""
    return isinstance(answers, (list, Sequence)) and len(answers) == len(frames)


def in_order(middlewares: Iterable[Middleware]) -> list[Middleware]:
    """Sort middleware, outermost first."""
    return sorted(middlewares, key=lambda middleware: getattr(middleware, "order", 0))


def overriding(middlewares: Iterable[Middleware], hook: str) -> list[Middleware]:
    """Return the middleware that overrides ``hook``. Skipping the rest saves time."""
    own = getattr(Middleware, hook)
    return [
        middleware
        for middleware in middlewares
        if getattr(type(middleware), hook, own) is not own
        or hook in getattr(middleware, "__dict__", ())
    ]


def send_through(
    middlewares: Sequence[Middleware],
    transport: str,
    publish: Callable[[Sequence[Frame]], Awaitable[Answers]],
) -> Callable[[Sequence[Frame]], Awaitable[Answers]]:
    """Put `Middleware.around_send` of middlewares, the outermost first, around a publish."""
    for middleware in reversed(overriding(middlewares, "around_send")):
        publish = _sending(middleware, transport, publish)
    return publish


def handle_through(middlewares: Sequence[Middleware], handle: Handle) -> Handle:
    """Put `Middleware.around_handle` of middlewares, the outermost first, around a handler."""
    for middleware in reversed(overriding(middlewares, "around_handle")):
        handle = _handling(middleware, handle)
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
        # The frames were sent even if the hook forgot to return the results.
        answers = sent if returned is None else returned
        if answers is None or not fitting(answers, frames):
            raise TypeError(
                f"{_name(middleware, 'around_send')} returned {answers!r:.80} for "
                f"{len(frames)} events: return the value of `await send()`, which has one "
                "result per event"
            )
        return answers

    return through


def _handling(middleware: Middleware, handle: Handle) -> Handle:
    around = _awaitable(middleware, "around_handle")
    return lambda delivery: around(delivery, handle)


def _awaitable(middleware: Middleware, hook: str) -> Callable[..., Awaitable[Any]]:
    """Return a hook, wrapping a plain function to check that each result is awaitable."""
    around: Callable[..., Awaitable[Any]] = getattr(middleware, hook)
    if inspect.iscoroutinefunction(around):
        return around

    def call(*arguments: Any) -> Awaitable[Any]:
        result = around(*arguments)
        if not inspect.isawaitable(result):
            raise TypeError(
                f"{_name(middleware, hook)} did not return an awaitable: make it an async def"
            )
        return result

    return call


def _yields(hook: object) -> bool:
    return inspect.isgeneratorfunction(hook) or inspect.isasyncgenfunction(hook)


def _name(middleware: Middleware, hook: str) -> str:
    return f"{type(middleware).__qualname__}.{hook}"
