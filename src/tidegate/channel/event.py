"""Channel events and their JSON envelope."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, ClassVar, Final, Protocol

import msgspec

from tidegate._internal.chosen_fields import RefusedData, choose_fields
from tidegate._internal.serialization import dump_json
from tidegate.channel.names import EVENT_UNSERIALIZABLE, escape_type
from tidegate.sse.raw import encode_raw

if TYPE_CHECKING:
    from collections.abc import Callable


_MAX_TIME: Final = 1e300
_IMMUTABLE: Final = frozenset({type(None), str, int, float, bool, bytes})


def encode_json(value: object, wrap: Callable[[object], object] | None = None) -> bytes:
    """Encode data for clients as compact JSON, with NaN and infinities as ``null``.

    Supports dataclasses, msgspec structs and pydantic models. Of an ``@event``, only the declared
    fields are written. `wrap` puts the value into its envelope.

    Raises:
        ValueError: the value is not JSON-serializable, or has an ORM row.
    """
    try:
        chosen = choose_fields(value)
        return dump_json(chosen if wrap is None else wrap(chosen))
    except KeyboardInterrupt, SystemExit:
        raise
    except RecursionError:
        raise ValueError("the value is nested too deeply or contains itself") from None
    except BaseException as error:  # unsupported types, or a panic in a Rust extension
        raise ValueError(str(error) or type(error).__name__) from error


def encode_mutable(data: object) -> msgspec.Raw | None:
    """Return the JSON of `data`, unless it cannot change or cannot be serialized."""
    if type(data) in _IMMUTABLE:
        return None
    try:
        return msgspec.Raw(encode_json(data))
    except ValueError:
        return None


class EventOwner(Protocol):
    """Notified when an event turns out to be unserializable."""

    def _report(self, event: ChannelEvent) -> None: ...


class ChannelEvent:
    """A channel event, or a control frame for one subscriber.

    Subscribers share the object, so treat it and its `data` as read-only.

    Attributes:
        id: consecutive from 1; ``None`` for a control frame.
        v: the envelope version, 1.
        type: the event type.
        data: any JSON-serializable value, including dataclasses, msgspec structs and pydantic
            models.
        meta: the publisher's metadata, plus ``serverTimestamp`` in Unix milliseconds.
        originator_client_id: the client that caused the event, if given.
    """

    __slots__ = (
        "_json",
        "_owner",
        "_raw",
        "_refusal",
        "_reported",
        "_wire_type",
        "data",
        "id",
        "meta",
        "originator_client_id",
        "type",
    )

    v: ClassVar[int] = 1

    def __init__(
        self,
        id: int | None,  # noqa: A002 - the name of the field on the wire
        type: str,  # noqa: A002
        data: Any,
        meta: dict[str, Any],
        originator_client_id: str | None = None,
        *,
        sound: bool = True,
        owner: Callable[[], EventOwner | None] | None = None,
    ) -> None:
        self.id = id
        self.type = type
        self.data = data
        self.meta = meta
        self.originator_client_id = originator_client_id
        self._json: bytes | None = None
        self._raw: bytes | None = None
        self._wire_type: str = type if sound else EVENT_UNSERIALIZABLE
        self._refusal: str | None = None  # why data that could be encoded is withheld
        self._reported = sound
        self._owner = owner

    def to_json(self) -> bytes:
        """Return the wire envelope: compact JSON in UTF-8, encoded at most once.

        NaN and infinities become ``null``. Never raises: an event with unserializable data or an
        invalid type becomes ``event_unserializable`` with the same id, so there is no silent gap.
        The channel's diagnostics report it once.
        """
        if self._json is None:
            self._json = self._encode()
            if not self._reported and self._owner is not None:
                owner = self._owner()
                if owner is not None:
                    owner._report(self)  # noqa: SLF001 - between the event and its channel
        return self._json

    def _freeze(self, encoded: msgspec.Raw | None) -> None:
        """Encode mutable data now, or adopt an earlier `encode_mutable`, before it can change."""
        if type(self.data) in _IMMUTABLE or self._wire_type == EVENT_UNSERIALIZABLE:
            return
        try:
            self._json = encode_json(encoded or self.data, self._build_envelope)
        except ValueError:
            return  # in-process subscribers can use any object, so only `to_json` reports it

    def to_raw(self) -> bytes:
        """Return the raw-format SSE frame without its ``id:`` line, encoded at most once."""
        if self._raw is None:
            self._raw = encode_raw(self.wire_type, self.to_json())
        return self._raw

    @property
    def wire_type(self) -> str:
        """The type that clients receive: `type`, or ``event_unserializable``."""
        self.to_json()
        return self._wire_type

    @property
    def serializable(self) -> bool:
        """Whether clients receive the event itself instead of a placeholder."""
        return self.wire_type != EVENT_UNSERIALIZABLE

    @property
    def size(self) -> int:
        """The envelope's size as counted against byte limits; 0 if unserializable."""
        return len(self.to_json()) if self.serializable else 0

    @property
    def known_size(self) -> int:
        """The envelope's bytes if it has been encoded already, else 0."""
        return 0 if self._json is None else len(self._json)

    def claim_report(self) -> bool:
        """Return ``True`` once if the event is known to be unserializable. Used by the channel."""
        if self._reported:
            return False
        self._reported = True
        return True

    def _describe_failure(self) -> dict[str, Any]:
        """Return the data of the diagnostic ``event_unserializable``."""
        failure = {"id": self.id, "type": escape_type(self.type)}
        return failure if self._refusal is None else failure | {"reason": self._refusal}

    def _encode(self) -> bytes:
        if self._wire_type != EVENT_UNSERIALIZABLE:
            try:
                return dump_json(self._build_envelope(choose_fields(self.data)))
            except KeyboardInterrupt, SystemExit:
                raise
            except BaseException as error:  # noqa: BLE001 - cycles, unknown objects, a panic in Rust
                if isinstance(error, RefusedData):
                    self._refusal = str(error)
                self._wire_type = EVENT_UNSERIALIZABLE
                self._reported = False
        # Keep only the timestamp and escaped type: any other field may have caused the failure.
        return dump_json(
            self._envelope(
                EVENT_UNSERIALIZABLE,
                {"type": escape_type(self.type)},
                {"serverTimestamp": self.meta["serverTimestamp"]},
            )
        )

    def _build_envelope(self, data: object) -> dict[str, object]:
        has_only_timestamp = len(self.meta) == 1
        meta = self.meta if has_only_timestamp else choose_fields(self.meta)
        envelope = self._envelope(self.type, data, meta)
        if self.originator_client_id is not None:
            envelope["originatorClientId"] = self.originator_client_id
        return envelope

    def _envelope(self, type_: str, data: object, meta: object) -> dict[str, object]:
        envelope: dict[str, object] = {} if self.id is None else {"id": self.id}
        envelope |= {"v": 1, "type": type_, "data": data, "_meta": meta}
        return envelope

    def __repr__(self) -> str:
        return f"ChannelEvent(id={self.id!r}, type={self.type!r}, data={self.data!r})"


def stamped_meta(meta: object, now_ms: int) -> dict[str, Any]:
    """Copy `meta`, setting ``serverTimestamp`` to `now_ms` unless it is already a finite number.

    A `meta` that is not a mapping is ignored.
    """
    if meta is None or not isinstance(meta, Mapping) or not meta:
        return {"serverTimestamp": now_ms}
    stamped: dict[str, Any] = dict(meta)
    given = stamped.get("serverTimestamp")
    # Reject bools, which are ints in Python, and numbers too large for a JSON float.
    if isinstance(given, bool) or not isinstance(given, int | float) or not abs(given) <= _MAX_TIME:
        stamped["serverTimestamp"] = now_ms
    return stamped
