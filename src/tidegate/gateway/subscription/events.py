"""Decoded events and control frames for in-process subscribers."""

from __future__ import annotations

from collections.abc import Mapping  # noqa: TC003 - msgspec reads it
from typing import TYPE_CHECKING, Any

import msgspec

from tidegate._internal.results import encodable

if TYPE_CHECKING:
    from tidegate.gateway.wire.frames import ControlFrame, EventFrame


@encodable
class GatewayEvent(msgspec.Struct, frozen=True, kw_only=True):
    """A channel event or a control frame.

    Attributes:
        id: the event's position in its channel; ``None`` for a control frame.
        channel: ``None`` for a stream-level control frame.
        data: the published data after a JSON round trip.
        cursor: resumes the subscription after this frame.
        epoch: the history generation that ``id`` and ``prev`` belong to.
        prev: the preceding position; ``""`` for the first event of an epoch.
        meta: the publisher's metadata, plus ``serverTimestamp`` in Unix milliseconds.
    """

    id: str | None
    channel: str | None
    type: str
    data: Any
    cursor: str
    epoch: str | None = None
    prev: str | None = None
    meta: Mapping[str, Any] = {}
    tags: Mapping[str, str] | None = None
    version: int | None = None

    @classmethod
    def of_event(cls, frame: EventFrame, cursor: str) -> GatewayEvent:
        """Decode a shared event frame into a private copy."""
        publication = frame.publication
        payload = msgspec.json.decode(publication.payload)
        return cls(
            id=publication.position,
            channel=frame.channel,
            type=publication.type,
            data=payload.get("data"),
            cursor=cursor,
            epoch=publication.epoch,
            prev=publication.prev,
            meta=payload.get("_meta") or {},
            tags=publication.tags,
            version=publication.version,
        )

    @classmethod
    def of_control(cls, frame: ControlFrame, cursor: str) -> GatewayEvent:
        """Decode a control frame."""
        data = {
            key: msgspec.json.decode(value) if isinstance(value, msgspec.Raw) else value
            for key, value in frame.data.items()
        }
        return cls(
            id=None,
            channel=data.get("channel"),
            type=frame.type,
            data=data,
            cursor=cursor,
            meta=frame.meta,
        )
