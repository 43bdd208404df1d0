"""Encodes and decodes envelopes as CloudEvents 1.0 JSON. No I/O.

Envelope fields map to CloudEvents attributes and the documented extensions ``partitionkey``,
``correlationid``, ``traceparent`` and ``tracestate``. Headers are one JSON string in
``tidegateheaders``, because extension names allow only lowercase letters and digits.

An envelope without headers is serialized directly, one with headers through `_Headed`. Both take a
single pass if msgspec supports the payload class. Third-party events, and events that gained
attributes in transit, are decoded as `_Wire`.
"""

from __future__ import annotations

import binascii
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
from msgspec import Raw, Struct
from msgspec.structs import replace

from tidegate._internal.serialization import convert_to_base, decode_frozen_time
from tidegate.errors import UnknownPayload
from tidegate.events.model.declaration import Declaration
from tidegate.events.model.envelope import Envelope

__all__ = ["decode", "encode"]

CONTENT_TYPE: Final = "application/cloudevents+json"
"""The media type of a frame."""


_UNREADABLE: Final = (msgspec.MsgspecError, ValueError, IndexError, OverflowError, RecursionError)
_NULL: Final = Raw(b"null")
_NO_HEADERS: Final = "{}"
# The byte at this offset shows whether a frame starts with headers or with the id.
_FIRST: Final = len('{"specversion":"1.0","')
_HEADED: Final = ord("t")


class _Headed[PayloadT](
    Struct,
    kw_only=True,
    omit_defaults=True,
    forbid_unknown_fields=True,
    tag="1.0",
    tag_field="specversion",
    rename={"payload": "data"},
):
    """The wire form of an envelope with headers. They come first for quick detection."""

    tidegateheaders: str
    id: str
    type: str
    source: str
    time: datetime
    tidegatepublished: datetime
    payload: PayloadT
    correlationid: str | None = None
    partitionkey: str | None = None
    traceparent: str | None = None
    tracestate: str | None = None


class _Wire(Struct, kw_only=True, tag="1.0", tag_field="specversion", rename={"payload": "data"}):
    """A CloudEvents JSON object, with the extensions that we know."""

    tidegateheaders: str | None = None
    id: str
    type: str
    source: str
    time: datetime | None = None
    tidegatepublished: datetime | None = None
    payload: Raw = _NULL
    correlationid: str | None = None
    partitionkey: str | None = None
    traceparent: str | None = None
    tracestate: str | None = None
    datacontenttype: str | None = None
    data_base64: str | None = None


class _Readers(dict[Declaration | None, Callable[[bytes], Any]]):
    """Decoders for one wire form, cached by payload declaration.

    Decoding takes a single pass if msgspec supports the payload class.
    """

    def __init__(self, form: Any) -> None:
        self._form = form

    def __missing__(self, declaration: Declaration | None) -> Callable[[bytes], Any]:
        read: Callable[[bytes], Any]
        if declaration is None or declaration.is_native:
            cls = Raw if declaration is None else declaration.cls
            read = msgspec.json.Decoder(self._form[cls], dec_hook=decode_frozen_time).decode
        else:
            read = lambda frame: _typed(self[None](frame), declaration)  # noqa: E731
        self[declaration] = read
        return read


_KNOWN: Final = frozenset(_Wire.__struct_encode_fields__) | {"specversion"}
_encode = msgspec.json.Encoder(enc_hook=convert_to_base).encode
_plain: Final = _Readers(Envelope)
_headed: Final = _Readers(_Headed)
_decode_wire = msgspec.json.Decoder(_Wire, dec_hook=decode_frozen_time).decode
_decode_headers = msgspec.json.Decoder(dict[str, str]).decode
_decode_members = msgspec.json.Decoder(dict[str, Raw]).decode


def encode(envelope: Envelope, body: bytes) -> bytes:
    """Encode an envelope as CloudEvents JSON, with ``body`` verbatim in place of its payload."""
    if not envelope.headers:
        return _encode(replace(envelope, payload=Raw(body)))
    headers = envelope.headers.copy()
    wire = _Headed(
        id=envelope.id,
        type=envelope.type,
        source=envelope.source,
        time=envelope.occurred_at,
        tidegatepublished=envelope.published_at,
        partitionkey=envelope.key,
        correlationid=envelope.correlation_id or None,
        payload=Raw(body),
        traceparent=headers.pop("traceparent", None),
        tracestate=headers.pop("tracestate", None),
        tidegateheaders=_encode(headers).decode() if headers else _NO_HEADERS,
    )
    return _encode(wire)


def _utc_now() -> datetime:
    return datetime.now(UTC)


def decode(
    frame: bytes, declaration: Declaration | None = None, *, now: Callable[[], datetime] = _utc_now
) -> Envelope:
    """Decode a CloudEvents JSON object from any producer.

    Unknown attributes become headers. Naive times are read as UTC. The limits on a published
    event's size, key and headers are not enforced.

    Args:
        frame: the JSON.
        declaration: selects the payload class. Without it the payload stays a `msgspec.Raw`.
        now: supplies the time of an event that has none.

    Raises:
        UnknownPayload: the frame is not CloudEvents 1.0, or its data is not JSON or does not match
            the class.
    """
    try:
        if frame[_FIRST] == _HEADED:
            wire = _headed[declaration](frame)
            envelope = _envelope(wire, wire.time, wire.tidegatepublished)
        else:
            envelope = _plain[declaration](frame)
        in_utc = envelope.occurred_at.tzinfo is envelope.published_at.tzinfo is UTC
        if in_utc and envelope.key != "":
            return envelope
    except Exception:  # noqa: BLE001, S110 - user code can raise anything
        pass  # a third-party or invalid event; the general decoder handles both
    envelope = _decode_any(frame, now)
    return envelope if declaration is None else _typed(envelope, declaration)


def _typed(envelope: Any, declaration: Declaration) -> Any:
    """Return a copy of the envelope with its payload decoded."""
    return replace(envelope, payload=declaration.decode(envelope.payload))


def _envelope(
    wire: _Headed[Any] | _Wire, occurred_at: datetime, published_at: datetime
) -> Envelope:
    headers: dict[str, str] = {}
    if wire.tidegateheaders and wire.tidegateheaders != _NO_HEADERS:
        headers = _decode_headers(wire.tidegateheaders)
    if wire.traceparent is not None:
        headers["traceparent"] = wire.traceparent
    if wire.tracestate is not None:
        headers["tracestate"] = wire.tracestate
    return Envelope(
        id=wire.id,
        type=wire.type,
        source=wire.source,
        occurred_at=occurred_at,
        published_at=published_at,
        correlation_id=wire.correlationid or "",
        headers=headers,
        key=wire.partitionkey or None,
        payload=wire.payload,
    )


def _decode_any(frame: bytes, now: Callable[[], datetime]) -> Envelope:
    try:
        wire = _decode_wire(frame)
        published = wire.tidegatepublished or wire.time or now()
        occurred = wire.time or published
        envelope = _envelope(wire, _in_utc(occurred), _in_utc(published))
        # Other producers and intermediaries may add attributes. The publisher's headers take
        # precedence over them.
        envelope.headers.update({**_others(frame), **envelope.headers})
    except _UNREADABLE as error:
        raise UnknownPayload("a frame", f"it is not a CloudEvents 1.0 event: {error}") from error
    if wire.data_base64 is None:
        return envelope
    return replace(envelope, payload=_binary(wire, wire.data_base64))


def _in_utc(time: datetime) -> datetime:
    return time.replace(tzinfo=UTC) if time.tzinfo is None else time.astimezone(UTC)


def _binary(wire: _Wire, text: str) -> Raw:
    try:
        data = binascii.a2b_base64(text, strict_mode=True)
        msgspec.json.decode(data)
    except _UNREADABLE as error:
        problem = f"its binary data ({wire.datacontenttype or 'no type'}) is not JSON"
        raise UnknownPayload(wire.type, problem) from error
    return Raw(data)


def _others(frame: bytes) -> dict[str, str]:
    """The attributes that an envelope has no field for."""
    found: dict[str, str] = {}
    members = _decode_members(frame)
    if "specversion" not in members:
        raise ValueError("it has no specversion")
    for name, raw in members.items():
        if name not in _KNOWN:
            value: Any = msgspec.json.decode(raw)
            if value is not None:
                found[name] = value if isinstance(value, str) else bytes(raw).decode()
    return found
