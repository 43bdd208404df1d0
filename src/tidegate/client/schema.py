"""Typed payloads: `EventSchema`."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, cast, overload

import msgspec

from tidegate.client.control import CONTROL_PAYLOADS, is_event_type

if TYPE_CHECKING:
    from collections.abc import Callable

    from tidegate.client.events import StreamEvent


_log = logging.getLogger("tidegate.client")


_PREVIEW_CHARS: Final = 200


@dataclass(frozen=True, slots=True)
class TypedEvent:
    """An event with its payload as a typed object.

    Attributes:
        event: the original event.
        payload: an instance of the registered class, or the raw data if the type is unknown or
            validation failed.
        known: whether the type is registered.
        problem: the validation error, if any.
    """

    event: StreamEvent
    payload: Any
    known: bool
    problem: str | None = None

    @property
    def type(self) -> str:
        """The event's type."""
        return self.event.type


@dataclass(frozen=True, slots=True)
class BadPayload:
    """An event whose payload failed validation, with the error in `problem`."""

    event: StreamEvent
    problem: str


class EventSchema:
    """Maps event types to payload classes.

    ::

        schema = EventSchema()

        @schema.register("token")
        class Token(msgspec.Struct):
            text: str

        match schema.decode(event).payload:
            case Token(text=text):
                print(text, end="")
            case StateResyncRequired(reason=reason):
                print(f"[{reason}]")

    Supports msgspec structs, dataclasses, named tuples, typed dicts and pydantic models, each with
    its usual strictness. Tidegate's control frames are already registered.

    `decode` never drops an event. Unknown types pass through; invalid payloads also do, and are
    counted and logged. Threads may share a schema once all types are registered.

    Args:
        on_bad: called for each invalid payload. Its exceptions propagate from `decode`.

    Attributes:
        bad: the number of invalid payloads.
        last_bad: the most recent invalid payload.
    """

    def __init__(self, *, on_bad: Callable[[BadPayload], None] | None = None) -> None:
        self._on_bad = on_bad
        self._converters: dict[str, Callable[[Any], Any]] = {}
        self._classes: dict[str, type] = {}
        self.bad = 0
        self.last_bad: BadPayload | None = None
        for type_, payload_class in CONTROL_PAYLOADS.items():
            self._add(type_, payload_class)

    @overload
    def register[T](self, type_: str) -> Callable[[type[T]], type[T]]: ...

    @overload
    def register[T](self, type_: str, payload_class: type[T]) -> type[T]: ...

    def register[T](
        self, type_: str, payload_class: type[T] | None = None
    ) -> type[T] | Callable[[type[T]], type[T]]:
        """Register an event type's payload class. Without `payload_class`, return a decorator.

        A type has 1 to 128 characters from ``A-Z a-z 0-9 . _ : -``. The reserved ``session_closed``
        is allowed, because the application defines its payload.

        Raises:
            TypeError: the class does not declare its fields.
            ValueError: the type is invalid, reserved or registered with another class.
        """
        if not is_event_type(type_) and type_ != "session_closed":
            raise ValueError(
                "an event type must be 1 to 128 characters from A-Z a-z 0-9 . _ : -, and not "
                f"reserved: {ascii(type_)[:_PREVIEW_CHARS]}"
            )

        def add(payload_class: type[T]) -> type[T]:
            if self._classes.get(type_, payload_class) is not payload_class:
                raise ValueError(f"{type_!r} is already registered, with {self._classes[type_]}")
            self._add(type_, payload_class)
            return payload_class

        return add if payload_class is None else add(payload_class)

    def decode(self, event: StreamEvent) -> TypedEvent:
        """Convert an event's payload to its registered class."""
        convert = self._converters.get(event.type)
        if convert is None:
            return TypedEvent(event, event.data, known=False)
        try:
            return TypedEvent(event, convert(event.data), known=True)
        except Exception as error:  # noqa: BLE001 - a validator of the class may raise anything
            problem = f"{type(error).__name__}: {error}"
        self.bad += 1
        self.last_bad = BadPayload(event, problem)
        _log.warning(
            "the payload of event %s is invalid for type %s: %s",
            event.id,
            ascii(event.type),
            ascii(problem[:_PREVIEW_CHARS]),
        )
        if self._on_bad is not None:
            self._on_bad(self.last_bad)
        return TypedEvent(event, event.data, known=True, problem=problem)

    def _add(self, type_: str, payload_class: type) -> None:
        self._converters[type_] = _converter(payload_class)
        self._classes[type_] = payload_class


def _converter(payload_class: type) -> Callable[[Any], Any]:
    validate = getattr(payload_class, "model_validate", None)
    if callable(validate):
        return cast("Callable[[Any], Any]", validate)
    if isinstance(msgspec.inspect.type_info(payload_class), msgspec.inspect.CustomType):
        raise TypeError(
            f"{payload_class!r} does not declare its fields; use a msgspec.Struct, a "
            "dataclass or a pydantic model"
        )
    return lambda data: msgspec.convert(data, payload_class)
