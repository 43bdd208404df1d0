"""From an event to its frame: everything that can be wrong with it is found here."""

from __future__ import annotations

import logging
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

from msgspec import Struct

from tidegate.errors import MissingExtra
from tidegate.events.correlation import correlation_id as ambient_correlation_id
from tidegate.events.correlation import tidied
from tidegate.events.declaration import RawEvent, declaration_of
from tidegate.events.envelope import MAX_KEY_BYTES, Envelope, check_body, check_envelope
from tidegate.events.middleware.base import overriding
from tidegate.events.transports.base import Frame

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from tidegate.events.middleware.base import Middleware

__all__ = ["NO_OPTIONS", "Options", "Preparer", "frame_of"]

_LOG: Final = logging.getLogger("tidegate.events")


class Options(Struct, frozen=True, kw_only=True):
    """Metadata overrides for one publish. ``None`` selects the default."""

    source: str | None = None
    occurred_at: datetime | None = None
    correlation_id: str | None = None
    headers: Mapping[str, str] | None = None
    key: str | None = None
    id: str | None = None


NO_OPTIONS: Final = Options()
"""No overrides."""


class Preparer:
    """Wraps events in envelopes and runs the `Middleware.prepare` hooks.

    Raises:
        MissingExtra: uuid-utils is not installed.
    """

    def __init__(self, source: str, middlewares: Sequence[Middleware]) -> None:
        try:
            from uuid_utils import uuid7  # noqa: PLC0415 - the rest of the package needs no extra
        except ImportError as error:
            raise MissingExtra("uuid-utils", "events") from error
        self._new_id = uuid7
        self._source = source
        self._hooks = [
            (one.prepare, f"{type(one).__qualname__}.prepare")
            for one in overriding(middlewares, "prepare")
        ]

    def envelope(self, event: Any, options: Options = NO_OPTIONS) -> Envelope | None:
        """Build and validate an envelope, or return ``None`` if middleware drops the event.

        The payload is not checked or encoded.

        Raises:
            InvalidEventClass: its class was not declared.
            InvalidEventType: the event type is invalid.
            PayloadTooLarge: its headers are over a limit.
            TypeError: a middleware did not return an envelope.
            ValueError: another option is invalid.
        """
        if type(event) is RawEvent:
            event_type, key, sure = event.type, None, False
        else:
            declaration = declaration_of(type(event))
            event_type, key_of = declaration.type, declaration.key_of
            key = key_of(event)
            # Among the generated fields, only the key can be invalid.
            sure = key is None or (len(key) <= MAX_KEY_BYTES and key.isascii())
        now = datetime.now(UTC)
        correlation = ambient_correlation_id.get()
        if correlation:
            correlation = tidied(correlation)
        if options is NO_OPTIONS:
            envelope = Envelope(
                id=str(self._new_id()),
                type=event_type,
                source=self._source,
                occurred_at=now,
                published_at=now,
                correlation_id=correlation,
                key=key,
                payload=event,
            )
        else:
            envelope = Envelope(
                id=str(self._new_id()) if options.id is None else options.id,
                type=event_type,
                source=self._source if options.source is None else options.source,
                occurred_at=now if options.occurred_at is None else _in_utc(options.occurred_at),
                published_at=now,
                correlation_id=(
                    correlation if options.correlation_id is None else options.correlation_id
                ),
                headers={} if options.headers is None else dict(options.headers),
                key=key if options.key is None else options.key,
                payload=event,
            )
            sure = False
        if not sure:
            check_envelope(envelope)
        for prepare, name in self._hooks:
            headers = len(envelope.headers)
            changed: object = prepare(envelope)
            if isinstance(changed, Envelope):
                envelope = changed
            elif changed is None and len(envelope.headers) == headers:
                _LOG.info("%s dropped %s %s", name, envelope.type, envelope.id)
                return None
            else:
                # A hook that added a header and returned None forgot its return statement.
                kind = "None" if changed is None else type(changed).__name__
                raise TypeError(f"{name} returned {kind}: return the envelope to send")
        if self._hooks:
            # A hook may also have changed the headers in place.
            check_envelope(envelope)
        return envelope


def _in_utc(time: Any) -> Any:
    # Leave naive times for validation to reject, instead of assuming local time.
    aware = isinstance(time, datetime) and time.tzinfo is not None
    return time.astimezone(UTC) if aware else time


def frame_of(envelope: Envelope) -> Frame:
    """Encode the payload of an envelope.

    Raises:
        InvalidEventClass: a middleware replaced it with an undeclared class.
        PayloadTooLarge: its JSON has more than 1 MiB.
        UnknownPayload: it cannot be encoded as JSON and decoded again.
    """
    event = envelope.payload
    if type(event) is RawEvent:
        body = event.encode()
    else:
        declaration = declaration_of(type(event))
        body = declaration.encode(event)
        if declaration.may_lose:
            declaration.check(event, body)
    check_body(envelope.type, body)
    return Frame(envelope, body)
