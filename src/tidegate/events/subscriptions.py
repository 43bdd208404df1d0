"""A handler and what it is subscribed to, before, while and after the bus runs."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from msgspec import json

from tidegate.errors import InvalidEventClass, UnknownPayload
from tidegate.events.declaration import Declaration, declaration_of, declaration_of_type
from tidegate.events.envelope import DLQ_PREFIX, check_group, check_type
from tidegate.events.handlers import classes_of, name_of
from tidegate.events.patterns import Pattern, is_pattern
from tidegate.events.retry import Retry

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from tidegate.events.handlers import Handler
    from tidegate.events.transports.base import Frame, TransportSubscription

__all__ = ["HandlerSubscription", "event_of", "wanted"]


class HandlerSubscription:
    """What `EventBus.subscribe` returns.

    Attributes:
        pattern: the type of the events, or a glob of types.
        handler: what is called.
        name: the handler's name.
        group: who shares the events.
        concurrency: how many events are handled at once.
        retry: what happens to failed ones; ``None`` as the transport does.
        transport: the transport that it asks for; ``None`` for the most durable.
        active: whether it was not ended.
    """

    def __init__(
        self,
        events: type | str,
        handler: Handler,
        *,
        group: str | None,
        concurrency: int,
        retry: Retry | None,
        transport: str | None = None,
        forget: Callable[[HandlerSubscription], None],
    ) -> None:
        if isinstance(handler, type):
            name = handler.__name__
            raise TypeError(f"the handler {name} is a class: give a function, or an object of it")
        if not isinstance(concurrency, int):
            raise TypeError(f"concurrency is a whole number, and not {concurrency!r}")
        if concurrency < 1:
            raise ValueError(f"concurrency is 1 or more, and not {concurrency}")
        if retry is not None and not isinstance(retry, Retry):
            raise TypeError(f"retry is a Retry, such as Retry(attempts=3), and not {retry!r}")
        if group is not None:
            check_group(group)
        self.pattern, self._declaration = wanted(events)
        self.handler = handler
        self._classes = classes_of(handler) if self._declaration is None else {}
        self.name = name_of(handler)
        self.group = group
        self.concurrency = concurrency
        self.retry = retry
        self.transport = transport
        self.active = True
        self._forget = forget
        self._attached: list[TransportSubscription] = []
        self._settled = asyncio.Event()
        self._error: BaseException | None = None

    async def ready(self) -> None:
        """Wait until events are delivered, which is not before the bus has started.

        Raises:
            BusStopped: the bus was stopped before that.
            Exception: what went wrong as it was attached to its transport, or as the bus started.
        """
        await self._settled.wait()
        if self._error is not None:
            raise self._error

    async def unsubscribe(self) -> None:
        """Begin no further call of the handler. Idempotent, at any time, also inside the handler.

        Calls that run go on, and are not waited for. Events that the transport keeps in this
        process alone, and that wait for the handler, are reported to the `ErrorSink`.
        """
        self.active = False
        self._forget(self)
        self._settled.set()
        await self.detach()

    def decode(self, frame: Frame) -> Any:
        """Return what the handler gets as the event.

        Raises:
            UnknownPayload: the JSON is not that of the event's class.
        """
        if self._declaration is not None:
            return self._declaration.decode(frame.body)
        return event_of(frame, self._classes)

    async def attach(self, subscription: TransportSubscription) -> None:
        """Keep what a transport returned; if it is not wanted any more, end it."""
        self._attached.append(subscription)
        if not self.active:
            await self.detach()

    async def detach(self) -> None:
        """Let go of all transports."""
        while self._attached:
            await self._attached.pop().unsubscribe()

    def settle(self, error: BaseException | None) -> None:
        """Say whether events are delivered now, or what went wrong."""
        self._error = error
        self._settled.set()

    def unsettle(self) -> None:
        """Let those who ask from now on wait for the next `settle`."""
        self._attached.clear()  # their transports have stopped
        if self._settled.is_set():
            self._settled = asyncio.Event()  # a restart may use another event loop


def wanted(events: object) -> tuple[str, Declaration | None]:
    """Return the type or the pattern that is subscribed to, and what was said of its class.

    Raises:
        InvalidConfig: the pattern is malformed.
        InvalidEventClass: it is a class that was not declared, or nothing of all that.
        InvalidEventType: the type is none.
    """
    if isinstance(events, type):
        declaration = declaration_of(events)
        return declaration.type, declaration
    if not isinstance(events, str):
        name = getattr(events, "__name__", type(events).__name__)
        problem = "subscribe to a class, a type or a pattern of types, as in @bus.on(UserCreated)"
        raise InvalidEventClass(name, problem)
    if is_pattern(events):
        Pattern(events)
    else:
        check_type(events)
    return events, None


def event_of(frame: Frame, classes: Mapping[str, Declaration] | None = None) -> Any:
    """Decode a payload: an instance of the class declared for its type, else plain JSON.

    If there are several, it is the publisher's, where that is known: two modules may have a class
    of their own for one type.

    Args:
        frame: what the payload is of.
        classes: those that go before all others, by type.

    Raises:
        UnknownPayload: the JSON is not that of the class, or is none.
    """
    event_type = frame.envelope.type
    plain = event_type.removeprefix(DLQ_PREFIX)
    declaration = classes.get(plain) if classes else None
    if declaration is None:
        declaration = declaration_of_type(plain, frame.envelope.payload)
    if declaration is not None:
        try:
            return declaration.decode(frame.body)
        except UnknownPayload:
            if plain == event_type:
                raise
            # That may be why it was given up.
    try:
        return json.decode(frame.body)
    except (ValueError, RecursionError) as error:
        raise UnknownPayload(event_type, f"it is no JSON: {error}") from error
