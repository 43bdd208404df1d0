"""Opens a stream: subscribes the client to a source and determines the response headers."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol, cast, runtime_checkable

from tidegate.errors import SubscriberLimitExceeded
from tidegate.stream.cursor import is_epoch
from tidegate.stream.feed import ChannelFeed

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping, Sequence

    from tidegate.channel import Channel
    from tidegate.channel.frames import StreamErrorKind
    from tidegate.stream.cursor import Cursor
    from tidegate.stream.deliveries import Deliveries
    from tidegate.stream.drain import Drain
    from tidegate.stream.engine.connection import SocketGroup
    from tidegate.stream.feed import WireFeed


class OpeningRefused(Exception):
    """A temporary refusal. The client should retry.

    Attributes:
        kind: machine-readable reason.
        error: human-readable message.
    """

    def __init__(self, kind: StreamErrorKind, error: str) -> None:
        super().__init__(kind, error)
        self.kind = kind
        self.error = error


class OpeningDenied(Exception):
    """A permanent refusal, sent as an HTTP status.

    Attributes:
        code: machine-readable ``snake_case`` code.
        error: human-readable message.
    """

    def __init__(self, status: int, code: str, error: str) -> None:
        super().__init__(status, code, error)
        self.status = status
        self.code = code
        self.error = error


@dataclass(slots=True, kw_only=True)
class Opened:
    """An open subscription. The holder must eventually abort its feed.

    Attributes:
        stream_id: the id assigned by the source, if any.
        headers: response headers that depend on the subscription.
        group: a group to join instead of reading `feed`. Valid only until the next ``await``.
        first: frames to write before those of `feed` or `group`.
        retry: start the stream with a ``retry:`` frame, which some clients cannot parse.
        end: ends the stream before its first event, but leaves the client a cursor.
        start_id: an id for that frame, which gives an EventSource a cursor before any event.
    """

    feed: WireFeed | None = None
    stream_id: str | None = None
    headers: Mapping[str, str] = field(default_factory=dict)
    group: SocketGroup | None = None
    first: Sequence[bytes] = ()
    retry: bool = True
    end: Callable[[], None] | None = None
    start_id: str | None = None

    def abort(self) -> None:
        """Release a subscription that was never streamed."""
        if self.feed is not None:
            self.feed.abort()


class StreamSource(Protocol):
    """An object with a channel to stream, such as a session."""

    @property
    def channel(self) -> Channel:
        """The channel."""


@runtime_checkable
class WireSource(Protocol):
    """A source that subscribes clients itself, such as a gateway subscription.

    Tidegate's own types implement it, and you only pass them on.
    """

    @property
    def drain(self) -> Drain | None:
        """The drain that closes this source's streams at shutdown, if any."""

    async def open_wire(self, cursor: str | None, *, max_queued: int | None) -> Opened:
        """Subscribe a client. Must finish in bounded time and hold nothing after a failure.

        Args:
            cursor: the client's raw cursor, which overrides the source's.
            max_queued: backlog limit in live frames, or ``None`` for the source's default.

        Raises:
            OpeningDenied: the refusal is permanent.
            OpeningRefused: the client may retry later.
        """


class ImmediateSource(WireSource, Protocol):
    """A `WireSource` that can often subscribe synchronously.

    Attributes:
        knows_cursor: the source has already read the request's cursor, so none is passed to it.
    """

    knows_cursor: bool

    def open_wire_now(self, cursor: str | None, *, max_queued: int | None) -> Opened | None:
        """Like `open_wire`, but return ``None`` instead of waiting or refusing.

        Nothing is held in that case.
        """


class Opener(Protocol):
    """Subscribes one client, once.

    Attributes:
        headers: response headers that are known before subscribing.
        drain: the source's drain, if any.
    """

    headers: Mapping[str, str]
    drain: Drain | None

    def open(self) -> Awaitable[Opened]:
        """Subscribe the client. Raises the same errors as `WireSource.open_wire`."""

    def open_now(self) -> Opened | None:
        """Subscribe the client synchronously, or return ``None`` if `open` is needed."""


class ChannelOpener:
    """Subscribes a client to a channel without suspending.

    Args:
        with_epoch: format ids as ``<epoch>-<number>``.
        max_queued: backlog limit in live frames, or ``None`` for the channel's default.
        deliveries: optional counters for written events.
        raw: send events without their envelopes.
        from_beginning: start a client without a cursor at the first event.

    Raises:
        ValueError: the channel's epoch is not valid in an id.
    """

    def __init__(
        self,
        channel: Channel,
        cursor: Cursor,
        *,
        with_epoch: bool,
        max_queued: int | None,
        deliveries: Deliveries | None = None,
        raw: bool = False,
        from_beginning: bool = False,
    ) -> None:
        if not is_epoch(channel.epoch):
            raise ValueError("a channel's epoch must be 1 to 128 characters of A-Z a-z 0-9 . _ ~ -")
        self.channel = channel
        self._cursor = cursor
        self._from_beginning = from_beginning
        self._prefix = f"{channel.epoch}-" if with_epoch else ""
        self._max_queued = max_queued
        self._deliveries = deliveries
        self._raw = raw
        self.headers: Mapping[str, str] = {
            "tidegate-epoch": channel.epoch,
            "x-qwen-event-epoch": channel.epoch,  # the name that @qwen-code/sdk reads
        }
        self.drain: Drain | None = None

    async def open(self) -> Opened:
        """Subscribe the client. Raises `OpeningRefused` at the channel's subscriber limit."""
        return self._open()

    def open_now(self) -> Opened | None:
        """Subscribe the client without waiting."""
        try:
            return self._open()
        except OpeningRefused:
            return None

    def _open(self) -> Opened:
        channel = self.channel
        last_event_id = self._cursor.last_event_id
        if last_event_id is None and self._from_beginning:
            last_event_id = 0
        try:
            subscription = channel.subscribe(
                last_event_id=last_event_id,
                epoch=self._cursor.epoch,
                max_queued=self._max_queued,
            )
        except SubscriberLimitExceeded as limit:
            raise OpeningRefused("subscriber_limit", str(limit)) from None
        subscription.allow_bursts()
        prefix = self._prefix.encode("ascii")
        opened = Opened(feed=ChannelFeed(subscription, prefix, self._deliveries, raw=self._raw))
        if self._cursor.last_event_id is None:
            # Send the start position, so that a client that is disconnected before its first event
            # can resume without a gap.
            if self._from_beginning:
                position = f"{self._prefix}{channel.start_after}"
            else:
                position = f"{self._prefix}{channel.last_event_id}"
                opened.headers = {"last-event-id": position}
            # An EventSource cannot read headers. Clients of plain ids may not expect an id without
            # an event, so only epoch ids get it in the body.
            if self._prefix:
                opened.start_id = position
        return opened


class WireOpener:
    """Opens a stream from a `WireSource`. See `WireSource.open_wire` for the arguments."""

    def __init__(self, source: WireSource, cursor: str | None, max_queued: int | None) -> None:
        self._source = source
        self._cursor = cursor
        self._max_queued = max_queued
        self.headers: Mapping[str, str] = {}
        self.drain = source.drain

    def open(self) -> Awaitable[Opened]:
        """Subscribe the client; raises what `WireSource.open_wire` raises."""
        return self._source.open_wire(self._cursor, max_queued=self._max_queued)

    def open_now(self) -> Opened | None:
        """Subscribe the client without waiting, if its source can do that."""
        # isinstance() on a protocol is slow.
        if not hasattr(self._source, "open_wire_now"):
            return None
        source = cast("ImmediateSource", self._source)
        return source.open_wire_now(self._cursor, max_queued=self._max_queued)
