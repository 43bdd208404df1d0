"""The event and control frames of gateway streams."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Any, ClassVar, Final
from zlib import crc32

import msgspec

from tidegate._internal.serialization import dump_json
from tidegate.channel.names import (
    CHANNEL_SNAPSHOT,
    CLIENT_EVICTED,
    REPLAY_COMPLETE,
    SLOW_CLIENT_WARNING,
    STATE_RESYNC_REQUIRED,
    STREAM_CURSOR,
    STREAM_ERROR,
    STREAM_OPEN,
)
from tidegate.gateway.brokers.base import ENVELOPE_BYTES
from tidegate.gateway.wire.cursor import PRIME, CursorSlot, checksum
from tidegate.gateway.wire.position import ZERO
from tidegate.sse.raw import encode_raw

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from tidegate.channel.frames import ResyncReason
    from tidegate.gateway.brokers.base import Publication, Snapshot


_STAMP: Final = b'"serverTimestamp":'
_STAMP_BEGINS: Final = len(_STAMP)
_STAMP_DIGITS: Final = 13
"""The length of a Unix time in milliseconds, from 2001 to 2286."""
_NO_ID: Final = "\0"
_NO_TIME: Final = -1


class ChannelLocation(CursorSlot, eq=False, gc=False):
    """An epoch and position, which is also their slot in a cursor. Immutable and shared.

    Attributes:
        epoch: ``""`` if only its hash is known.
        position: the position in that epoch.
    """

    epoch: str
    position: str

    def __repr__(self) -> str:
        return f"ChannelLocation({self.epoch!r}, {self.position!r})"


def build_location(prefix: str, epoch: str, position: str) -> ChannelLocation:
    """Build a location. ``prefix`` holds the hashes of the channel name and the epoch."""
    text = (prefix + (position or ZERO)).encode()
    return ChannelLocation(text, checksum(text), epoch, position)


@lru_cache(maxsize=256)
def _quote(text: str) -> str:
    return msgspec.json.encode(text).decode()


class EventFrame(msgspec.Struct, eq=False, gc=False):
    """An event shared by all streams of a node and encoded at most once per format.

    Create frames with `build_frames`. Rings hold millions, so the garbage collector must not track
    them or their parts.

    Attributes:
        position: copied from the publication, as are ``prev``, ``epoch`` and ``size``.
        location: a stream's location after this event.
    """

    channel: str
    publication: Publication
    position: str
    prev: str
    epoch: str
    size: int
    location: ChannelLocation
    _sse: bytes | None = None
    _raw: bytes | None = None

    moves_cursor: ClassVar[bool] = True

    @property
    def sse(self) -> bytes:
        """The SSE frame without the ``id:`` line, which differs per stream."""
        if self._sse is None:
            # Splice instead of re-encoding: names, types and positions need no escaping.
            kind = self.publication.type
            payload = self.publication.payload
            start = (
                f'event: {kind}\ndata: {{"id":"{self.position}","v":1,"type":"{kind}",'
                f'"channel":"{self.channel}","epoch":{_quote(self.epoch)},"prev":"{self.prev}",'
            )
            self._sse = b"%b%b\n\n" % (start.encode(), payload[1:])
        return self._sse

    @property
    def envelope(self) -> bytes:
        """The event as one line of compact JSON."""
        return self.sse.partition(b"\ndata: ")[2][:-2]

    @property
    def raw(self) -> bytes:
        """Like `sse`, in the raw format."""
        if self._raw is None:
            self._raw = encode_raw(self.publication.type, self.publication.payload)
        return self._raw

    @property
    def published_ms(self) -> int | None:
        """The publish time in Unix milliseconds, if the metadata has it in the usual format."""
        payload = self.publication.payload
        # Search from the end, where the metadata is. Decoding would take 20 times as long.
        at = payload.rfind(_STAMP) + _STAMP_BEGINS
        try:
            return int(payload[at : at + _STAMP_DIGITS])
        except ValueError:
            return None

    def matches(self, tags: Mapping[str, str]) -> bool:
        """Return whether the event has all of ``tags``."""
        own = self.publication.tags
        return own is not None and all(own.get(key) == value for key, value in tags.items())


def build_frames(channel: str, prefix: str, events: Iterable[Publication]) -> list[EventFrame]:
    """Wrap events of one epoch. ``prefix`` is as in `build_location`."""
    frames = []
    for event in events:
        # `build_location`, inlined because it runs for every event.
        text = (prefix + event.position).encode()
        location = ChannelLocation(text, crc32(text) ** 2 % PRIME, event.epoch, event.position)
        size = len(event.payload) + ENVELOPE_BYTES
        frames.append(
            EventFrame(channel, event, event.position, event.prev, event.epoch, size, location)
        )
    return frames


class ControlFrame:
    """A protocol message for one stream.

    Attributes:
        type: a reserved event type.
        moves_cursor: the frame is sent with the stream's cursor.
        sse: the SSE frame without the ``id:`` line.
    """

    __slots__ = ("data", "meta", "moves_cursor", "sse", "type")

    def __init__(
        self,
        type: str,  # noqa: A002 - the name of the field on the wire
        data: dict[str, Any],
        now_ms: int,
        *,
        moves_cursor: bool = False,
        retry_ms: int | None = None,
    ) -> None:
        self.type = type
        self.data = data
        self.meta = {"serverTimestamp": now_ms}
        self.moves_cursor = moves_cursor
        retry = b"" if retry_ms is None else b"retry: %d\n" % retry_ms
        envelope = dump_json({"v": 1, "type": type, "data": data, "_meta": self.meta})
        self.sse = b"%bevent: %b\ndata: %b\n\n" % (retry, type.encode(), envelope)


class IdFrame(ControlFrame):
    """A lone ``id:`` line, which gives a client a cursor but dispatches no event."""

    __slots__ = ()

    def __init__(self, cursor: str) -> None:
        super().__init__("", {}, 0)
        self.sse = b"id: %b\n\n" % cursor.encode()


def stream_open(
    now_ms: int,
    *,
    stream_id: str,
    node: str,
    channels: dict[str, dict[str, Any]],
    denied: Mapping[str, str],
    names: Mapping[str, str] | None = None,
) -> ControlFrame:
    """Build a stream's first frame, with its id and each channel's start position."""
    data = {"streamId": stream_id, "node": node, "channels": channels, "denied": denied}
    if names:
        data["names"] = names
    return ControlFrame(STREAM_OPEN, data, now_ms, moves_cursor=True)


def poll_open(data: dict[str, Any], now_ms: int) -> ControlFrame:
    """Build a ``stream_open`` that tells clients that the response's end is no failure."""
    return ControlFrame(STREAM_OPEN, data | {"poll": True}, now_ms, moves_cursor=True)


class StreamOpening:
    """A pre-encoded `stream_open` template for streams that start at the same positions."""

    __slots__ = ("_before", "_behind", "_between")

    def __init__(self, node: str, channels: dict[str, dict[str, Any]]) -> None:
        frame = stream_open(_NO_TIME, stream_id=_NO_ID, node=node, channels=channels, denied={})
        # The id is the frame's first value and the timestamp its last.
        self._before, _, rest = frame.sse.partition(msgspec.json.encode(_NO_ID))
        self._between, _, self._behind = rest.rpartition(b"%d" % _NO_TIME)

    def sse(self, now_ms: int, stream_id: str) -> bytes:
        """Return one stream's SSE frame without the ``id:`` line."""
        return b'%b"%b"%b%d%b' % (
            self._before,
            stream_id.encode("ascii"),
            self._between,
            now_ms,
            self._behind,
        )


def state_resync_required(
    now_ms: int,
    *,
    channel: str,
    reason: ResyncReason,
    last: str,
    earliest: str | None,
    start: ChannelLocation,
) -> ControlFrame:
    """Build the frame that reports an unrecoverable gap in a channel.

    ``last`` is the client's position, ``earliest`` the oldest available event, if any, and
    ``start`` the position that the next event has as its ``prev``.
    """
    data: dict[str, Any] = {"channel": channel, "reason": reason}
    if reason == "epoch_reset":
        data["detail"] = "epoch_mismatch"
    data |= {
        "lastDeliveredId": last,
        "earliestAvailableId": earliest,
        "epoch": start.epoch,
        "position": start.position,
    }
    return ControlFrame(STATE_RESYNC_REQUIRED, data, now_ms, moves_cursor=True)


def replay_complete(now_ms: int, *, channel: str, replayed: int, last: str) -> ControlFrame:
    """Mark the end of a channel's replay."""
    data: dict[str, Any] = {"channel": channel, "replayedCount": replayed}
    if replayed:
        data["lastReplayedEventId"] = last
    return ControlFrame(REPLAY_COMPLETE, data, now_ms, moves_cursor=True)


def channel_snapshot(now_ms: int, *, channel: str, snapshot: Snapshot) -> ControlFrame:
    """Build the frame that carries a channel's snapshot."""
    data = {
        "channel": channel,
        "state": msgspec.Raw(snapshot.state),
        "position": snapshot.position,
        "epoch": snapshot.epoch,
    }
    return ControlFrame(CHANNEL_SNAPSHOT, data, now_ms, moves_cursor=True)


def stream_cursor(now_ms: int) -> ControlFrame:
    """Move the cursor past events that the stream's filter has skipped."""
    return ControlFrame(STREAM_CURSOR, {}, now_ms, moves_cursor=True)


def slow_client_warning(now_ms: int, **data: Any) -> ControlFrame:
    """Warn a stream whose backlog is three quarters full."""
    return ControlFrame(SLOW_CLIENT_WARNING, data, now_ms)


def client_evicted(now_ms: int, **data: Any) -> ControlFrame:
    """Build a slow client's final frame. The client can reconnect with its cursor."""
    return ControlFrame(CLIENT_EVICTED, data, now_ms)


def stream_error(
    now_ms: int, *, kind: str, error: str, retry_ms: int | None = None
) -> ControlFrame:
    """Build a failed stream's final frame, with an optional reconnect delay."""
    data = {"error": error, "errorKind": kind}
    return ControlFrame(STREAM_ERROR, data, now_ms, retry_ms=retry_ms)
