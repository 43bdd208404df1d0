"""Parsing of SSE frames into events."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

if TYPE_CHECKING:
    from collections.abc import Mapping

    from tidegate.client.cursor import Cursor
    from tidegate.sse import ServerSentEvent


@dataclass(frozen=True, slots=True)
class StreamEvent:
    """One event or control frame of a stream.

    Attributes:
        id: a session's event number (from 1) or a channel position (a string); ``None`` for control
            frames.
        cursor: resumes the stream after this frame; ``None`` until the connection sends an SSE id.
        epoch: identifies the history; it changes when the history is reset.
        type: the event type.
        data: the decoded JSON payload.
        meta: the envelope's ``_meta``, including ``serverTimestamp`` in Unix milliseconds.
        originator_client_id: the publisher's ``Tidegate-Client-Id``.
        envelope: the full envelope; empty with ``plain=True``.
        channel: the channel of the event or control frame.
        prev: the previous position in the channel; ``""`` for an epoch's first event.
        tags: a channel event's tags.
        version: a channel event's version, if it has one.
    """

    id: int | str | None
    cursor: str | None
    epoch: str | None
    type: str
    data: Any = None
    meta: Mapping[str, Any] = field(default_factory=dict)
    originator_client_id: str | None = None
    envelope: Mapping[str, Any] = field(default_factory=dict)
    channel: str | None = None
    prev: str | None = None
    tags: Mapping[str, str] = field(default_factory=dict)
    version: int | None = None

    @property
    def position(self) -> str | None:
        """The event's channel position; ``None`` for session events and control frames."""
        return self.id if isinstance(self.id, str) else None


class MalformedFrame(ValueError):
    """A frame's data is not a valid version 1 envelope."""


def parse_frame(frame: ServerSentEvent, cursor: Cursor | None) -> StreamEvent:
    """Parse the envelope in a frame's data.

    Raises:
        MalformedFrame: the data is not a version 1 JSON object with a valid type and id.
    """
    try:
        envelope = msgspec.json.decode(frame.data)
    except msgspec.MsgspecError, ValueError, RecursionError:
        raise MalformedFrame("the data is not JSON") from None
    if not isinstance(envelope, dict):
        raise MalformedFrame("the data is not a JSON object")
    version = envelope.get("v")
    type_ = envelope.get("type")
    id_ = envelope.get("id")
    if version != 1 or isinstance(version, bool):
        raise MalformedFrame("the envelope's v is not 1")
    if not isinstance(type_, str):
        raise MalformedFrame("the envelope's type is not a string")
    fields = _parse_position(envelope, id_)
    meta = envelope.get("_meta")
    originator = envelope.get("originatorClientId")
    return StreamEvent(
        id=fields.id,
        cursor=None if cursor is None else cursor.text,
        epoch=fields.epoch or (None if cursor is None else cursor.epoch),
        type=type_,
        data=envelope.get("data"),
        meta=meta if isinstance(meta, dict) else {},
        originator_client_id=originator if isinstance(originator, str) else None,
        envelope=envelope,
        channel=fields.channel,
        prev=fields.prev,
        tags=fields.tags,
        version=fields.version,
    )


class _PositionFields(NamedTuple):
    """The position and channel fields of an envelope."""

    id: int | str | None = None
    channel: str | None = None
    epoch: str | None = None
    prev: str | None = None
    tags: Mapping[str, str] = {}
    version: int | None = None


def _parse_position(envelope: dict[str, Any], id_: object) -> _PositionFields:
    if isinstance(id_, int) and not isinstance(id_, bool) and id_ >= 1:
        return _PositionFields(id_)
    if id_ is None:  # control frames carry their channel in `data`
        match envelope.get("data"):
            case {"channel": str(channel), "epoch": str(epoch)}:
                return _PositionFields(channel=channel, epoch=epoch)
            case {"channel": str(channel)}:
                return _PositionFields(channel=channel)
            case _:
                return _PositionFields()
    if not isinstance(id_, str):
        raise MalformedFrame("the envelope's id is neither a positive integer nor a string")
    match envelope:
        case {"channel": str(channel), "epoch": str(epoch), "prev": str(prev)}:
            tags = envelope.get("tags")
            version = envelope.get("version")
            return _PositionFields(
                id_,
                channel,
                epoch,
                prev,
                tags if isinstance(tags, dict) else {},
                version if isinstance(version, int) else None,
            )
        case _:
            return _PositionFields()  # not a Tidegate channel event, so the id has no known meaning


class ChannelNames:
    """Gives channels the names that the application gave them.

    `Live` stores a channel such as ``room:café`` under a hash. Frames have that hash, and
    ``stream_open`` lists the names.
    """

    def __init__(self) -> None:
        self._names: dict[str, str] = {}

    def restore(self, event: StreamEvent) -> StreamEvent:
        """Return a frame with the application's names. Pass every frame, in order."""
        is_control = event.id is None and isinstance(event.data, dict)
        if is_control and event.type == "stream_open":
            self._restore_opening(event.data)
        name = self._names.get(event.channel or "")
        if name is None:
            return event
        if is_control:
            event.data["channel"] = name
            return replace(event, channel=name)
        return replace(event, channel=name, envelope={**event.envelope, "channel": name})

    def _restore_opening(self, data: dict[str, Any]) -> None:
        try:
            self._names = msgspec.convert(data.pop("names", {}), dict[str, str])
        except msgspec.ValidationError:
            raise MalformedFrame("the names of stream_open are not strings") from None
        for key in ("channels", "denied"):
            by_channel = data.get(key)
            if isinstance(by_channel, dict):
                data[key] = {
                    self._names.get(stored, stored): value for stored, value in by_channel.items()
                }


def plain_frame(frame: ServerSentEvent, cursor: Cursor | None) -> StreamEvent:
    """Convert a frame without an envelope, keeping its data as a string."""
    return StreamEvent(
        id=None,
        cursor=None if cursor is None else cursor.text,
        epoch=None if cursor is None else cursor.epoch,
        type=frame.type,
        data=frame.data,
    )
