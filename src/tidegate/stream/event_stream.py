"""`EventStream`: channels as the response of any Starlette or FastAPI route."""

from __future__ import annotations

import asyncio
import logging
import os
import random
import time
from contextlib import suppress
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Final, Literal, cast

from starlette.datastructures import QueryParams
from starlette.responses import Response

from tidegate.channel import Channel
from tidegate.stream.asgi_writer import AsgiWriter
from tidegate.stream.cursor import Cursor, given_cursor, parse_cursor
from tidegate.stream.descriptors import FdBudget
from tidegate.stream.detach import detach_of
from tidegate.stream.drain import Drain, drain_of
from tidegate.stream.engine import Engine, SharedFeed, engine_of_loop
from tidegate.stream.frames import jittered, retry_bytes, token_expired_bytes
from tidegate.stream.opening import ChannelOpener, OpeningDenied, OpeningRefused, WireOpener
from tidegate.stream.requests import raw_header
from tidegate.stream.responses import SSE_HEADERS, RefusalForm, deny, refuse
from tidegate.stream.transport import transport_of

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from starlette.background import BackgroundTask
    from starlette.requests import Request
    from starlette.types import Receive, Scope, Send

    from tidegate.channel.frames import StreamErrorKind
    from tidegate.stream.admission import AdmissionSlot
    from tidegate.stream.detach import DetachedSocket, DetachExtension
    from tidegate.stream.opening import Opened, Opener, StreamSource, WireSource

__all__ = [
    "EXPOSED_HEADERS",
    "SHORT_QUERY",
    "EventStream",
    "cursor_of",
    "query_of",
    "raw_cursor_of",
]

SHORT_QUERY: Final = 512
"""Bytes of a query that many clients may have alike: what was read of it is remembered."""

EXPOSED_HEADERS: Final = (
    "Last-Event-ID",
    "Tidegate-Epoch",
    "Tidegate-Stream-Id",
    "X-Qwen-Event-Epoch",
)
"""Response headers that a browser shows to scripts of another origin only if told to."""

_log = logging.getLogger("tidegate.stream")

_LAST_SECONDS: Final = 5.0
_LONGEST: Final = 3650 * 86400.0
_SSE_HEADERS: Final = [(name.encode(), value.encode()) for name, value in SSE_HEADERS.items()]
_LATE_HEADERS: Final = ("tidegate-stream-id", "last-event-id")
"""Headers that say what is not known before the client is subscribed."""
_FULL: Final = "the server has as many streams as its limit of open files allows; come back later"
_fd_budget: Final = FdBudget()
_DRAINING: Final = "the server is shutting down; come back later"


class EventStream(Response):
    """Streams a channel, or several, to one client as Server-Sent Events, with resume.

    Return it from a route. The cursor is read from the request (``Last-Event-ID``, else
    ``?lastEventId=``); a client without one gets live events only. The client is
    subscribed when the response is sent and released when that ends, however it ends: at
    the channel's end, by eviction, disconnect, drain or cancellation.

    A client that cannot be served now (``max_subscribers``, a drain, a broker that is away, a
    process that has no descriptor left but a reserve)
    is refused in the form that its kind understands; see `tidegate.stream.refusal.refuse`.
    ``HEAD`` gets the same answer without the stream.

    Args:
        source: a `Channel`, what has one as ``channel``, or a gateway's subscription, which
            says by itself where a client without a cursor starts.
        request: the request to answer.
        max_queued: live frames that may wait for this client; ``None``: as the source
            says, which is 256 unless it was told otherwise.
        heartbeat: seconds of silence after which a comment is written.
        retry_ms: what the client is told to wait before it comes back, ± 20 %.
        write_timeout: seconds that one write may be blocked before the client is evicted.
        ids: ``"plain"``: ids are numbers; ``"epoch"``: they are ``<epoch>-<number>``,
            with which a native EventSource notices a restart; ``"auto"``: plain, unless
            the request says ``?ids=epoch``. Not for a gateway's subscription: its ids are
            cursors.
        drain: what ends the stream when the process is to stop; by default the one of
            the source, else the one in the application's lifespan state, if any.
        headers: further response headers.
        refusal: ``"status"`` refuses every client by the plain status.
        max_age: seconds after which the stream ends in good order, ± 10 %, so that the client
            comes back, to another node perhaps; ``None``: never.
        expires: when the client's credentials end, in seconds since 1970. The stream then ends
            with a ``stream_error`` of kind ``token_expired``, and the client comes back with new
            ones and its cursor. ``None``: never.
        place: the stream's place among those of a server that counts them; by it the stream is
            refused, seen and ended. See `tidegate.stream.place`.
        background: run after the stream's end.
        rng: draws from [0, 1), for jitter.
        clock: the time in seconds since 1970.

    Attributes:
        stream_id: names the stream in the head and the log. That of a gateway's subscription is
            known when it begins.

    Raises:
        TypeError: ``source`` is none of these.
        ValueError: a duration is not positive, or the channel's epoch has characters
            that may not stand in an id.
    """

    media_type = "text/event-stream"

    def __init__(
        self,
        source: Channel | StreamSource | WireSource,
        request: Request,
        *,
        max_queued: int | None = None,
        heartbeat: float = 15.0,
        retry_ms: int = 3000,
        write_timeout: float = 30.0,
        ids: Literal["auto", "plain", "epoch"] = "auto",
        drain: Drain | None = None,
        headers: Mapping[str, str] | None = None,
        refusal: RefusalForm = "auto",
        max_age: float | None = None,
        expires: float | None = None,
        place: AdmissionSlot | None = None,
        background: BackgroundTask | None = None,
        rng: Callable[[], float] = random.random,
        clock: Callable[[], float] = time.time,
    ) -> None:
        if heartbeat <= 0 or write_timeout <= 0 or (max_age is not None and max_age <= 0):
            raise ValueError("heartbeat, write_timeout and max_age must be positive, in seconds")
        self._opener = _opener(source, request, ids=ids, max_queued=max_queued)
        self._heartbeat = heartbeat
        self._retry_ms = retry_ms
        self._write_timeout = write_timeout
        self._drain = self._opener.drain if drain is None else drain
        self._refusal = refusal
        self._max_age = None if max_age is None else max_age * jittered(0.9, 1.1, rng)
        self._expires = expires
        self._slot = place
        self._rng = rng
        self._clock = clock
        self.stream_id = ""
        self.status_code = 200
        self.background = background
        # Without a body attribute Response adds no Content-Length.
        own = self._opener.headers
        if headers:
            theirs = {name.lower(): value for name, value in headers.items()}
            for name in _LATE_HEADERS:
                theirs.pop(name, None)
            self.init_headers({**theirs, **SSE_HEADERS, **own})
        else:
            # The same, and 8 µs less.
            self.raw_headers = [*_SSE_HEADERS, *_encoded(own)]
        if isinstance(self._opener, ChannelOpener):
            # A gateway's subscription brings its own.
            self._name()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer the request: the ASGI face of a response."""
        drain = drain_of(scope) if self._drain is None else self._drain
        if drain is not None and drain.draining:
            await self._refuse(scope, "draining", _DRAINING)(scope, receive, send)
        elif (refusal := self._acquire_slot(scope)) is not None:
            await refusal(scope, receive, send)
        elif await self._stream_with_slot(scope, receive, send, drain):
            # It goes on without us.
            return
        if self.background is not None:
            await self.background()

    def _acquire_slot(self, scope: Scope) -> Response | None:
        """Take the stream's place, or return what its client is told."""
        if self._slot is not None:
            try:
                self._slot.take()
            except OpeningRefused as refused:
                return self._refuse(scope, refused.kind, refused.error)
            except OpeningDenied as denied:
                return self._deny(scope, denied)
        return None

    async def _stream_with_slot(
        self, scope: Scope, receive: Receive, send: Send, drain: Drain | None
    ) -> bool:
        """Do as `_stream` does, and free the place at the end, unless the engine will."""
        handed_over = False
        try:
            if scope["method"] == "HEAD" and not isinstance(self._opener, ChannelOpener):
                # Subscribing may make channels: whoever serves them has asked what GET would say.
                self._name()
                await self._send_head(send)
            else:
                handed_over = await self._stream(scope, receive, send, drain)
        finally:
            if self._slot is not None and not handed_over:
                self._slot.ended()
        return handed_over

    async def _stream(
        self, scope: Scope, receive: Receive, send: Send, drain: Drain | None
    ) -> bool:
        """Write the stream; or hand it over to the engine, and return ``True``."""
        if not _fd_budget.take():
            await self._refuse(scope, "stream_limit", _FULL)(scope, receive, send)
            return False
        try:
            # Not before: a response that is never sent must not hold a place.
            opened = await self._opener.open()
        except OpeningRefused as refused:
            await self._refuse(scope, refused.kind, refused.error)(scope, receive, send)
            return False
        except OpeningDenied as denied:
            await self._deny(scope, denied)(scope, receive, send)
            return False
        feed = opened.feed
        assert feed is not None  # noqa: S101 - only `open_now` joins a group
        # No suspension point from here to the try below.
        if drain is not None and drain.draining:
            # It has begun meanwhile and does not know of this stream.
            feed.abort()
            await self._refuse(scope, "draining", _DRAINING)(scope, receive, send)
            return False
        self._begins(opened)
        if scope["method"] == "HEAD":
            feed.abort()
            await self._send_head(send)
            return False
        retry = retry_bytes(self._retry())
        detach = detach_of(scope)
        started = detach is not None and detach["prepare"]()
        if detach is not None and started:
            try:
                taken = await self._take_socket(detach, send)
            except BaseException:
                feed.abort()
                raise
            if taken is not None:
                self._hand_over(scope, taken, opened, retry, drain=drain)
                return True
        start = None if started else self._start()
        shared = SharedFeed(engine_of_loop(), feed)
        # With its like it soon needs neither, and would have them for as long as it lasts.
        del opened, feed
        await self._deliver(
            scope, receive, send, drain=drain, shared=shared, start=start, retry=retry
        )
        return False

    def open_now(self, scope: Scope) -> Opened | None:
        """Subscribe the client if that needs no waiting; for a server that drives it by hand.

        It is subscribed then, and has its place: `write_to` must follow without a suspension
        point.

        Args:
            scope: the request's.

        Returns:
            ``None`` if it has to wait, or will be refused: the response is to be called as
            usual, which finds out. Nothing is left behind.
        """
        drain = drain_of(scope) if self._drain is None else self._drain
        if (
            (drain is not None and drain.draining)
            or scope["method"] != "GET"
            or not _fd_budget.take()
        ):
            return None
        if self._acquire_slot(scope) is not None:
            return None
        opened = None
        try:
            opened = self._opener.open_now()
        finally:
            if opened is None and self._slot is not None:
                self._slot.ended()
        if opened is not None:
            self._begins(opened)
        return opened

    def write_to(self, taken: DetachedSocket, opened: Opened, scope: Scope, head: bytes) -> None:
        """Write the stream to a socket that the engine owns from here on.

        Args:
            taken: the socket.
            opened: what `open_now` has returned.
            scope: the request's.
            head: the head of the response, as bytes.
        """
        drain = drain_of(scope) if self._drain is None else self._drain
        retry = retry_bytes(self._retry())
        self._hand_over(scope, taken, opened, retry, drain=drain, head=head)

    def _begins(self, opened: Opened) -> None:
        """Say in the head what is known by now."""
        if not self.stream_id:
            self._name(opened.stream_id)
        self.raw_headers += _encoded(opened.headers)
        _log.debug("stream %s begins", self.stream_id)

    def _name(self, stream_id: str | None = None) -> None:
        self.stream_id = stream_id or os.urandom(16).hex()
        self.raw_headers.append((b"tidegate-stream-id", self.stream_id.encode("ascii")))

    async def _take_socket(self, detach: DetachExtension, send: Send) -> DetachedSocket | None:
        await send(self._start())
        # A middleware may hold the head back until a body comes.
        await send({"type": "http.response.body", "body": b"", "more_body": True})
        return await detach["take"]()

    def _hand_over(
        self,
        scope: Scope,
        taken: DetachedSocket,
        opened: Opened,
        retry: bytes,
        *,
        drain: Drain | None,
        head: bytes = b"",
    ) -> None:
        seconds, with_token = self._lifetime()
        group = opened.group
        # Looking for the loop's takes 1 µs.
        engine = engine_of_loop() if group is None else cast("Engine", group.engine)
        connection = engine.add(
            taken,
            opened.feed,
            group=group,
            first=(retry, *opened.first),
            head=head,
            heartbeat=self._heartbeat,
            write_timeout=self._write_timeout,
            name=self.stream_id,
            drain=drain,
            place=self._slot,
            max_age=seconds,
            with_token=with_token,
            # Told when it is over for its age; a number of its own takes 32 bytes.
            retry_ms=self._retry_ms if seconds is None else round(self._retry()),
            on_end=self._at_end(taken),
        )
        transport = transport_of(scope)
        if transport is not None:
            # Whoever wants to cut this connection finds it there still.
            transport["reset"] = connection.cut
        if drain is not None and drain.draining:
            # It has begun meanwhile and does not know of this stream.
            drain.end(connection)

    def _at_end(self, taken: DetachedSocket) -> Callable[[], None] | None:
        """Return what starts the work that is to be done behind the stream, if there is any."""
        background = self.background
        if background is None:
            return None
        return partial(engine_of_loop().run_at_end, background, taken.tasks)

    async def _deliver(
        self,
        scope: Scope,
        receive: Receive,
        send: Send,
        *,
        drain: Drain | None,
        shared: SharedFeed,
        start: dict[str, Any] | None,
        retry: bytes,
    ) -> None:
        """Write the stream through ``send``."""
        asgi_writer = AsgiWriter(
            shared,
            send,
            transport=transport_of(scope),
            name=self.stream_id,
            heartbeat=self._heartbeat,
            write_timeout=self._write_timeout,
            clock=self._clock,
        )
        loop = asyncio.get_running_loop()
        old = None
        seconds, with_token = self._lifetime()
        if seconds is not None:
            old = loop.call_later(seconds, self._start_closing, asgi_writer, with_token)
        if self._slot is not None:
            self._slot.began(asgi_writer)
        if drain is not None:
            drain.add(asgi_writer)
            if drain.draining:
                # It has begun while the socket could not be taken.
                drain.end(asgi_writer)
        # The stream is written in a task of its own, and the request's listens. The other way round
        # each event would wake, beneath this one, the dozen coroutines of the application and its
        # middleware: 40 µs a delivery to 1,000 streams instead of 31.
        writer = loop.create_task(asgi_writer.run(start, retry))
        try:
            await _listen_until(writer, receive, asgi_writer)
        finally:
            # All that matters first, and without a suspension point: under cancellation
            # the await below may not get its turn.
            _log.debug("stream %s ends: %s", self.stream_id, shared.statistics())
            shared.abort()
            if drain is not None:
                drain.discard(asgi_writer)
            if old is not None:
                old.cancel()
            writer.cancel()
            await asyncio.wait([writer])
        writer.result()

    def _lifetime(self) -> tuple[float | None, bool]:
        """Return how many seconds the stream may last from now on, and why it ends then.

        That is true if the client's credentials end, and false if the stream is old.
        """
        if self._expires is None:
            return self._max_age, False
        left = min(max(0.0, self._expires - self._clock()), _LONGEST)
        if self._max_age is not None and self._max_age < left:
            return self._max_age, False
        return left, True

    def _start_closing(self, asgi_writer: AsgiWriter, with_token: bool) -> None:
        retry = self._retry()
        last = (
            token_expired_bytes(retry, int(self._clock() * 1000))
            if with_token
            else retry_bytes(retry)
        )
        asgi_writer.farewell(last, _LAST_SECONDS)

    def _retry(self) -> float:
        """Draw how long the client is to wait before it comes back."""
        return jittered(0.8 * self._retry_ms, 1.2 * self._retry_ms, self._rng)

    async def _send_head(self, send: Send) -> None:
        await send(self._start())
        await send({"type": "http.response.body", "body": b"", "more_body": False})

    def _start(self) -> dict[str, Any]:
        return {
            "type": "http.response.start",
            "status": self.status_code,
            "headers": self.raw_headers,
        }

    def _refuse(self, scope: Scope, kind: StreamErrorKind, error: str) -> Response:
        return refuse(scope, kind, error, form=self._refusal, rng=self._rng, clock=self._clock)

    def _deny(self, scope: Scope, denied: OpeningDenied) -> Response:
        return deny(scope, denied.status, denied.code, denied.error, form=self._refusal)


def raw_cursor_of(request: Request) -> str | None:
    """Return what a request gives as its cursor, unchecked; ``None`` if nothing."""
    header = raw_header(request.scope, b"last-event-id")
    return given_cursor(header, query_of(request).get("lastEventId"))


def query_of(request: Request) -> QueryParams:
    """Return a request's query: as its ``query_params``, which reads it anew for each request."""
    raw: bytes = request.scope["query_string"]
    return _read_query(raw) if len(raw) <= SHORT_QUERY else request.query_params


@lru_cache(maxsize=1024)
def _read_query(raw: bytes) -> QueryParams:
    return QueryParams(raw)


def cursor_of(request: Request) -> Cursor:
    """Read a request's cursor; one that is none leaves a breadcrumb in the log."""
    cursor = parse_cursor(
        raw_header(request.scope, b"last-event-id"),
        query_of(request).get("lastEventId"),
        epoch_header=(
            request.headers.get("tidegate-epoch") or request.headers.get("x-qwen-event-epoch")
        ),
        epoch_query=query_of(request).get("epoch"),
    )
    if cursor.rejected is not None:
        _log.warning("ignored a cursor that is none, live events only: %s", cursor.rejected)
    return cursor


def _encoded(headers: Mapping[str, str]) -> list[tuple[bytes, bytes]]:
    return [(name.encode("ascii"), value.encode("latin-1")) for name, value in headers.items()]


def _opener(
    source: object,
    request: Request,
    *,
    ids: Literal["auto", "plain", "epoch"],
    max_queued: int | None,
) -> Opener:
    channel = source if isinstance(source, Channel) else getattr(source, "channel", None)
    if isinstance(channel, Channel):
        if ids == "auto":
            ids = "epoch" if query_of(request).get("ids") == "epoch" else "plain"
        return ChannelOpener(
            channel,
            cursor_of(request),
            with_epoch=ids == "epoch",
            max_queued=max_queued,
            # What a session has, and a plain channel does not.
            deliveries=getattr(source, "deliveries", None),
        )
    # Not isinstance, which takes 10 µs with a protocol.
    if hasattr(source, "open_wire"):
        wire = cast("WireSource", source)
        # One that was made of this request has read it already.
        known = getattr(source, "knows_cursor", False)
        return WireOpener(wire, None if known else raw_cursor_of(request), max_queued)
    raise TypeError(
        f"a stream's source must be or have a Channel, or be a gateway's subscription, "
        f"not {source!r}"
    )


async def _listen_until(
    writer: asyncio.Task[None], receive: Receive, asgi_writer: AsgiWriter
) -> None:
    """Listen to the client until the writer of its stream has ended."""
    loop = asyncio.get_running_loop()
    listening = True

    def stop(_: asyncio.Task[None]) -> None:
        # It may have been on its way when the client went.
        if listening:
            scope.reschedule(loop.time())

    with suppress(TimeoutError):
        async with asyncio.timeout(None) as scope:
            writer.add_done_callback(stop)
            try:
                await _listen(receive, asgi_writer)
            finally:
                listening = False
    await asyncio.wait([writer])


async def _listen(receive: Receive, asgi_writer: AsgiWriter) -> None:
    """Wait for the client to go. Whatever else it sends is of no interest."""
    try:
        while (await receive())["type"] != "http.disconnect":
            pass
    except Exception:  # noqa: BLE001 - a server that cannot say whether the client is there
        _log.debug("receive() failed; the client counts as gone", exc_info=True)
    asgi_writer.gone()
