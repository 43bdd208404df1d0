"""Open gateway subscriptions for `EventStream`."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

from tidegate.errors import BrokerUnavailable, StreamDenied
from tidegate.gateway.iteration import GatewaySubscription
from tidegate.stream.engine import engine_of_loop
from tidegate.stream.feed import LEADING_BYTES, LEADING_FRAMES
from tidegate.stream.opening import Opened, OpeningDenied, OpeningRefused

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence

    from tidegate.channel.frames import EvictionReason
    from tidegate.gateway.backlog import Entry
    from tidegate.gateway.local import LocalChannel
    from tidegate.gateway.node import Node
    from tidegate.gateway.open_streams import OpenStream
    from tidegate.gateway.subscription import StreamRequest, Subscription
    from tidegate.stream import Drain

__all__ = ["GatewayFeed", "StreamSubscription", "denial"]

_HEAD_SECONDS: Final = 1.0
_REST_BYTES: Final = 2 * 1024 * 1024
_CHUNK_BYTES: Final = 65536
_BATCH_FRAMES: Final = 512
_BATCH_BYTES: Final = 32 * 1024


class GatewayFeed:
    """A stream of channels, read as ready SSE frames.

    Args:
        subscription: what to read.
    """

    __slots__ = ("_caps", "_subscription")

    def __init__(self, subscription: Subscription) -> None:
        self._subscription = subscription
        backlog = subscription.backlog
        self._caps = _caps_of(backlog.max_frames, backlog.max_bytes)

    @property
    def on_ready(self) -> Callable[[], None] | None:
        """See `Subscription.on_ready`."""
        return self._subscription.on_ready

    @on_ready.setter
    def on_ready(self, callback: Callable[[], None] | None) -> None:
        self._subscription.on_ready = callback

    @property
    def done(self) -> bool:
        """Whether the stream is closed and its backlog is empty."""
        return self._subscription.ended

    @property
    def evicted(self) -> bool:
        """See `Subscription.evicted`."""
        return self._subscription.evicted

    @property
    def waiting_bytes(self) -> int:
        """The size of the queued live events."""
        return self._subscription.backlog.live_bytes

    def chunk(self) -> bytes:
        """Return the next batch of complete frames; empty if none are available."""
        return self._chunk(_CHUNK_BYTES)

    def rest(self) -> bytes:
        """Return the final batch. A long replay is truncated and can resume from its cursor."""
        return self._chunk(_REST_BYTES)

    def _chunk(self, max_bytes: int) -> bytes:
        batch = self._subscription.take_frames(None, max_bytes)
        # Frames count as delivered once they are handed to the ASGI server.
        self._subscription.counts.written(batch, 1)
        return b"".join([frame for frame, _ in batch])

    def frames(self) -> list[tuple[bytes, object]]:
        """See `WireFeed.frames`. Each frame's handle is its backlog entry."""
        return list(self._subscription.take_frames(_BATCH_FRAMES, _BATCH_BYTES))

    def put_back(self, unsent: Sequence[object]) -> None:
        """See `Subscription.put_back`."""
        self._subscription.put_back(cast("Sequence[Entry]", unsent))

    def written(self, batch: Sequence[tuple[bytes, Any]], streams: int, ago: float = 0.0) -> None:
        """See `WireFeed.written`."""
        self._subscription.counts.written(batch, streams, ago)

    def last_words(self) -> list[bytes]:
        """See `Subscription.last_words`."""
        return self._subscription.last_words()

    @property
    def idle(self) -> bool:
        """See `Subscription.idle`."""
        return self._subscription.idle

    def share_key(self) -> Hashable | None:
        """See `WireFeed.share_key`. Channels, their order, tags, limits and carried slots match."""
        stream = self._subscription
        if not stream.idle:
            return None
        carried = tuple([slot.text for slot in stream.carried])
        return _share_key(stream.channels, stream.tags, self._caps, carried)

    def welcome(self) -> tuple[str, bytes, str]:
        """See `Subscription.welcome`."""
        return self._subscription.welcome()

    def lead(self) -> None:
        """See `WireFeed.lead`."""
        self._subscription.backlog.set_caps(LEADING_FRAMES, LEADING_BYTES)

    def weigh(self, streams: int) -> None:
        """See `Subscription.share`."""
        self._subscription.share(streams)

    def fork(self, unsent: Sequence[object]) -> GatewayFeed:
        """See `Subscription.fork`."""
        return GatewayFeed(self._subscription.fork(cast("Sequence[Entry]", unsent), self._caps))

    def arm(self) -> bool:
        """See `Subscription.arm`."""
        return self._subscription.arm()

    def disarm(self) -> None:
        """See `Subscription.disarm`."""
        self._subscription.disarm()

    def evict(self, reason: EvictionReason) -> None:
        """See `Subscription.evict`."""
        self._subscription.evict(reason)

    def abort(self) -> None:
        """See `Subscription.abort`."""
        self._subscription.abort()

    def statistics(self) -> object:
        """See `Subscription.statistics`."""
        return self._subscription.statistics()


class StreamSubscription(GatewaySubscription):
    """A subscription to iterate in-process or pass to an `EventStream`.

    Args:
        node: the node to subscribe on.
        request: the channels and options. An HTTP client's cursor overrides its cursor.
        drain: closes its streams at shutdown.
        knows_cursor: ``request`` already contains the HTTP client's cursor, if any.

    Attributes:
        place: if set, channels that the node denies are removed from it, and so from presence.
    """

    def __init__(
        self,
        node: Node,
        request: StreamRequest,
        *,
        drain: Drain | None,
        knows_cursor: bool = False,
    ) -> None:
        super().__init__(lambda: node.subscribe(request))
        self._node = node
        self._request = request
        self._drain = drain
        self.knows_cursor = knows_cursor
        self.place: OpenStream | None = None

    @property
    def drain(self) -> Drain | None:
        """The drain that closes its streams at shutdown."""
        return self._drain

    async def open_wire(self, cursor: str | None, *, max_queued: int | None) -> Opened:
        """Open a stream for a client; see `tidegate.stream.WireSource`.

        Waits at most 1 s for the channels. With a slower broker, the response starts anyway and the
        outcome is reported in the stream.

        Raises:
            OpeningDenied: all channels are denied.
            OpeningRefused: the broker is unavailable, or all channels are full.
        """
        request = self._request_of(cursor, max_queued)
        stream = self._node.subscribe(request)
        headers: Mapping[str, str] = {}
        try:
            await stream.joined(_HEAD_SECONDS)
            headers = _start_of(stream, request)
        except TimeoutError:
            if not self._node.available:
                # Refuse, or the client would receive only heartbeats.
                stream.abort()
                raise OpeningRefused("broker_unavailable", "the broker is unavailable") from None
            # Its stream_open follows when it has joined, or a stream_error.
        except BrokerUnavailable as error:
            stream.abort()
            raise OpeningRefused("broker_unavailable", str(error)) from error
        except StreamDenied as denied:
            stream.abort()
            raise denial(denied) from None
        except BaseException:
            stream.abort()
            raise
        return self._finish_opening(stream, headers)

    def open_wire_now(self, cursor: str | None, *, max_queued: int | None) -> Opened | None:
        """Open a stream without waiting, or return ``None`` if that requires the broker."""
        request = self._request_of(cursor, max_queued)
        channels = self._node.held(request.channels)
        if channels is None:
            return None
        live = request.cursor is None and request.tail is None and not request.from_beginning
        live = live and not request.denied
        if live and (opened := self._joined(channels, request)) is not None:
            return opened
        stream = self._node.subscribe(request)
        if stream.undecided or stream.refused:
            # The caller falls back to `open_wire`.
            stream.abort()
            return None
        headers = _start_of(stream, request)
        return self._finish_opening(stream, headers)

    def _finish_opening(self, stream: Subscription, headers: Mapping[str, str]) -> Opened:
        if stream.denied and (place := self.place) is not None:
            place.channels = tuple(name for name in place.channels if name not in stream.denied)
        return Opened(feed=GatewayFeed(stream), stream_id=stream.stream_id, headers=headers)

    def _joined(self, channels: Sequence[LocalChannel], request: StreamRequest) -> Opened | None:
        """Join a caught-up socket group with the same options and share its subscription."""
        key = _share_key(channels, request.tags, (request.max_queued, request.max_queued_bytes))
        group = engine_of_loop().group_of(key, chunked=True)
        if group is None or not isinstance(group.feed, GatewayFeed):
            return None
        stream_id, frame, cursor = group.feed.welcome()
        return Opened(
            stream_id=stream_id, headers={"last-event-id": cursor}, group=group, first=(frame,)
        )

    def _request_of(self, cursor: str | None, max_queued: int | None) -> StreamRequest:
        request = self._request
        if cursor is not None:
            request = msgspec.structs.replace(request, cursor=cursor)
        if max_queued is not None:
            request = msgspec.structs.replace(request, max_queued=max_queued)
        return request


@lru_cache(maxsize=64)
def _caps_of(frames: int, size: int) -> tuple[int, int]:
    """Intern a pair of limits, so that streams share one tuple."""
    return frames, size


def _share_key(
    channels: Iterable[LocalChannel],
    tags: Mapping[str, str] | None,
    caps: tuple[int, int],
    carried: tuple[str, ...] = (),
) -> Hashable:
    return (*channels, None if tags is None else frozenset(tags.items()), caps, carried)


def _start_of(stream: Subscription, request: StreamRequest) -> Mapping[str, str]:
    """Return the response header that reports a joined stream's start cursor."""
    start = request.cursor if stream.honoured else None
    return {"last-event-id": start or stream.start_cursor}


def denial(denied: StreamDenied) -> OpeningDenied | OpeningRefused:
    """Build the error for a stream with no channels left, using their common reason if any."""
    codes = set(denied.denied.values())
    if codes == {"subscriber_limit"}:
        return OpeningRefused(
            "subscriber_limit", "the channels have reached their subscriber limit; retry later"
        )
    if codes == {"unknown_namespace"}:
        return OpeningDenied(
            403,
            "unknown_namespace",
            "the namespaces of these channels are not configured; the part of a channel's name "
            "before its first : is its namespace",
        )
    code = codes.pop() if len(codes) == 1 else "access_denied"
    return OpeningDenied(403, code, str(denied))
