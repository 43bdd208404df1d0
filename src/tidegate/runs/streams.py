"""Sends a run through `EventStream`, in the raw format or another client's protocol."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NoReturn

from starlette.requests import Request

from tidegate.channel.event import encode_json
from tidegate.errors import BrokerUnavailable, RunFailed
from tidegate.runs.log import decode_body, final_event
from tidegate.runs.reader import INTERRUPTED, interruption
from tidegate.sse.encoder import append_id
from tidegate.stream import EventStream
from tidegate.stream.dependencies import release_dependencies
from tidegate.stream.opening import Opened, OpeningRefused

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping, Sequence

    from starlette.types import Receive, Scope, Send

    from tidegate.channel.frames import EvictionReason
    from tidegate.gateway.outages import OutageMask
    from tidegate.runs.producer import Producer
    from tidegate.runs.reader import Reader
    from tidegate.stream import Drain


END_CURSOR: Final = "end"

_BATCH_BYTES: Final = 32 * 1024
_NEVER_GROUPED: Final = "a feed without a share key is never grouped"


def adapt_request(request: Any) -> Request:
    """Return Starlette's request for any object with an ASGI ``scope``."""
    if isinstance(request, Request):
        return request
    scope = request.scope
    query = scope.get("query_string", "")
    if isinstance(query, str):  # from Django's `AsyncClient`, although ASGI requires bytes
        scope = {**scope, "query_string": query.encode()}
    return Request(scope)


@dataclass(frozen=True, slots=True)
class RunProtocol:
    """A wire protocol with raw events, and without ``id:``, ``retry:`` or control frames.

    Attributes:
        encode_end: returns the last SSE frames, given the failure or ``None`` for success.
        headers: additional response headers.
    """

    encode_end: Callable[[RunFailed | None], bytes]
    headers: Mapping[str, str] = field(default_factory=dict)


class RunStream(EventStream):
    """A stream that releases FastAPI's dependencies early.

    It ends only after ``on_end``, which would otherwise wait for the connection that it holds.

    Attributes:
        keep_for: a producer whose generator may use the dependencies. They are then released
            before its ``on_end`` instead of before the stream.
        releases_at_once: if false and there is no such producer, FastAPI releases them itself.
    """

    keep_for: Producer | None = None
    releases_at_once = True

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the response."""
        if (producer := self.keep_for) is None:
            if self.releases_at_once:
                await release_dependencies(scope)
            await super().__call__(scope, receive, send)
            return
        self.keep_for = None  # A slow client must not keep the producer's output in memory.
        released: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        saving = producer.saving
        requests = producer.requests
        del producer
        requests.add(released)
        # The stream gets the new task, because a dependency must exit in the task that entered it.
        streaming = asyncio.create_task(super().__call__(scope, receive, send))
        try:
            await asyncio.wait([streaming, saving], return_when=asyncio.FIRST_COMPLETED)
            if not streaming.done():
                await release_dependencies(scope)
        except asyncio.CancelledError:
            streaming.cancel()
            raise
        finally:
            requests.discard(released)
            released.set_result(None)
            await streaming


@dataclass(frozen=True, slots=True)
class RunSource:
    """A run as a `WireSource`."""

    open_reader: Callable[[str | None], Awaitable[Reader]]
    protocol: RunProtocol | None
    drain: Drain
    outages: OutageMask
    is_body: bool = False  # Items are sent as they were yielded, and not as SSE events.

    async def open_wire(self, cursor: str | None, *, max_queued: int | None) -> Opened:  # noqa: ARG002
        """See `WireSource.open_wire`. Later broker errors are reported in the stream."""
        try:
            reader = await self.open_reader(cursor if self.protocol is None else None)
        except BrokerUnavailable as error:
            raise OpeningRefused("broker_unavailable", self.outages.describe(error)) from error
        feed = _RunFeed(reader, self.protocol, is_body=self.is_body)
        if self.protocol is None:
            return Opened(feed=feed)
        return Opened(feed=feed, retry=False)


def _encode_raw_end(failure: RunFailed | None) -> bytes:
    if failure is not None and failure.code == INTERRUPTED:
        # Keep the client's cursor, so that it resumes.
        return b""
    event_type, data = final_event(failure)
    frame = b"event: %b\ndata: %b\n\n" % (event_type.encode(), encode_json(data))
    return append_id(frame, END_CURSOR.encode())


class UnsharedFeed(ABC):
    """The part of `WireFeed` that is the same for all feeds of runs.

    Streams with equal output can form a group, which shares one feed. A run has few readers, so
    these feeds never join a group.
    """

    idle = False

    @abstractmethod
    def _take(self) -> list[bytes]:
        """Remove and return the next batch of frames."""

    def frames(self) -> list[tuple[bytes, object]]:
        """Return the next batch. Each frame is its own token for ``put_back``."""
        return [(frame, frame) for frame in self._take()]

    def chunk(self) -> bytes:
        """Return the next batch in one piece."""
        return b"".join(self._take())

    def rest(self) -> bytes:
        """Return what a closing stream still sends, which is one more batch."""
        return self.chunk()

    def written(  # noqa: B027 - not meant to be overridden
        self, batch: Sequence[tuple[bytes, object]], streams: int, ago: float = 0.0
    ) -> None:
        """Do nothing. A feed that counts its deliveries does so in `_take`."""

    def share_key(self) -> None:
        """Return no key, which keeps the feed out of every group."""
        return

    def lead(self) -> NoReturn:
        """Fail, because only a group calls this."""
        raise AssertionError(_NEVER_GROUPED)

    def add_subscribers(self, streams: int) -> NoReturn:  # noqa: ARG002
        """Fail, because only a group calls this."""
        raise AssertionError(_NEVER_GROUPED)

    def fork(self, unsent: Sequence[object]) -> NoReturn:  # noqa: ARG002
        """Fail, because only a group calls this."""
        raise AssertionError(_NEVER_GROUPED)


class _RunFeed(UnsharedFeed):
    """A `WireFeed` of one run's events, followed by the frames that report its end."""

    def __init__(self, reader: Reader, protocol: RunProtocol | None, *, is_body: bool) -> None:
        self._reader = reader
        self._is_body = is_body
        reader.can_reconnect = not is_body
        self._is_raw = protocol is None  # Frames then have ids, so that the client can resume.
        self._encode_end = _encode_raw_end if protocol is None else protocol.encode_end
        self._unsent: list[bytes] = []  # Returned by `put_back`, and sent before any other frame.
        self._end_taken = False  # The reader has nothing more, and its end has been encoded.

    @property
    def on_ready(self) -> Callable[[], None] | None:
        return self._reader.on_ready

    @on_ready.setter
    def on_ready(self, callback: Callable[[], None] | None) -> None:
        self._reader.on_ready = callback

    @property
    def done(self) -> bool:
        return self._end_taken and not self._unsent

    @property
    def evicted(self) -> bool:
        return self._reader.subscription.evicted

    @property
    def waiting_bytes(self) -> int:
        return self._reader.subscription.waiting_bytes + sum(map(len, self._unsent))

    def _take(self) -> list[bytes]:
        if self._unsent:
            frames = self._unsent
            self._unsent = []
            return frames
        if self._end_taken:
            return []
        frames = self._take_events()
        if self._reader.ended:
            self._end_taken = True
            end = self._encode_end(self._reader.failure)
            if end:
                frames.append(end)
        return frames

    def _take_events(self) -> list[bytes]:
        frames = []
        size = 0
        while size < _BATCH_BYTES:
            event = self._reader.take()
            if event is None:
                break
            try:
                frame = decode_body(event.publication) if self._is_body else event.raw
            except RunFailed as invalid_item:
                self._reader.end(invalid_item)  # Only this stream ends. The run continues.
                break
            if self._is_raw:
                frame = append_id(frame, self._reader.cursor.encode())
            frames.append(frame)
            size += len(frame)
        self._reader.subscription.counts.deliveries.events += len(frames)
        return frames

    def put_back(self, unsent: Sequence[Any]) -> None:
        self._unsent = list(unsent)

    def adapt_closing(self, frame: bytes) -> bytes:
        """See `tidegate.stream.feed.adapt_closing`."""
        if self._is_raw:
            return frame
        # A protocol's client takes any end without an error for success. So it gets an error,
        # unless it has certainly received the whole run.
        is_write_abandoned = not frame
        if self.done and not is_write_abandoned:
            return b""
        return self._encode_end(interruption())

    def eviction_frames(self) -> list[bytes]:
        end = b"" if self.done else self._encode_end(interruption())
        self.abort()
        return [end] if end else []

    def arm(self) -> bool:
        return not self._unsent and self._reader.subscription.arm()

    def disarm(self) -> None:
        self._reader.subscription.disarm()

    def evict(self, reason: EvictionReason) -> None:
        self._reader.subscription.evict(reason)

    def abort(self) -> None:
        self._unsent = []
        self._end_taken = True
        self._reader.end(interruption())

    def statistics(self) -> object:
        return self._reader.subscription.statistics()
