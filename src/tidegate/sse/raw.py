"""The raw stream format: an event's data without its envelope."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

Format = Literal["envelope", "raw"]
"""Whether a stream sends each event in its envelope, or only the event's data."""


class _Envelope(msgspec.Struct):
    data: msgspec.Raw = msgspec.Raw(b"null")


_decode: Final = msgspec.json.Decoder(_Envelope).decode


def parse_format(name: str | None) -> Format:
    """Return the named format, ``envelope`` by default, or raise `ValueError`."""
    if name is None or name == "envelope":
        return "envelope"
    if name == "raw":
        return "raw"
    raise ValueError(f"unknown format {str(name)[:80]!a}; use envelope or raw")


def encode_raw(event_type: str, envelope: bytes) -> bytes:
    """Encode the ``data`` of a JSON envelope as a frame without an id. The type must be valid."""
    try:
        data = bytes(_decode(envelope).data)
        if data.startswith(b'"'):
            data = msgspec.json.decode(data).encode()
    except ValueError, msgspec.DecodeError, RecursionError:
        # A publisher can embed invalid JSON with msgspec.Raw.
        event_type, data = "event_unserializable", msgspec.json.encode({"type": event_type})
    data = data.replace(b"\r\n", b"\n").replace(b"\r", b"\n").replace(b"\n", b"\ndata: ")
    if event_type == "message":
        return b"data: %b\n\n" % data
    return b"event: %b\ndata: %b\n\n" % (event_type.encode(), data)
