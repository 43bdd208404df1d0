"""`EventStream`: an SSE response for any Starlette or FastAPI route."""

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
from tidegate.sse.raw import Format, parse_format
from tidegate.stream.admission import is_withdrawn
from tidegate.stream.asgi_writer import AsgiWriter
from tidegate.stream.bursts import asks_for_burst_heartbeats
from tidegate.stream.cursor import (
    Cursor,
    given_cursor,
    omit_long_cursor,
    parse_cursor,
    read_query_cursor,
)
from tidegate.stream.descriptors import FdBudget, RefusalWarning
from tidegate.stream.detach import detach_of
from tidegate.stream.disconnects import wait_for_disconnect
from tidegate.stream.drain import Drain, drain_of, find_channel_drain
from tidegate.stream.engine import Engine, SharedFeed, engine_of_loop
from tidegate.stream.feed import adapt_closing
from tidegate.stream.frames import HEARTBEAT, jittered, retry_bytes, token_expired_bytes
from tidegate.stream.opening import ChannelOpener, OpeningDenied, OpeningRefused, WireOpener
from tidegate.stream.options import intern_options
from tidegate.stream.requests import REFUSAL, raw_header
from tidegate.stream.responses import SSE_HEADERS, RefusalForm, deny, refuse
from tidegate.stream.transport import transport_of
from tidegate.stream.workers import check_workers

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from starlette.background import BackgroundTask
    from starlette.requests import Request
    from starlette.types import Receive, Scope, Send

    from tidegate.channel.frames import StreamErrorKind
    from tidegate.stream.admission import AdmissionSlot
    from tidegate.stream.detach import DetachedSocket, DetachExtension
    from tidegate.stream.drain import DrainableStream
    from tidegate.stream.opening import Opened, Opener, StreamSource, WireSource


SHORT_QUERY: Final = 512
"""Parsed query strings up to this many bytes are cached, since many clients send the same one."""

EXPOSED_HEADERS: Final = (
    "Last-Event-ID",
    "Tidegate-Epoch",
    "Tidegate-Stream-Id",
    "X-Qwen-Event-Epoch",
)
"""Response headers that cross-origin scripts can read only if CORS exposes them."""

_log = logging.getLogger("tidegate.stream")

_LAST_SECONDS: Final = 5.0
_LONGEST: Final = 3650 * 86400.0
_SSE_HEADERS: Final = [(name.encode(), value.encode()) for name, value in SSE_HEADERS.items()]
_LATE_HEADERS: Final = ("tidegate-stream-id", "last-event-id")
"""Headers whose values are known only after subscribing."""
_FULL: Final = "the server has reached its limit of open files; retry later"
_fd_budget: Final = FdBudget()
_fd_warning: Final = RefusalWarning()
_DRAINING: Final = "the server is shutting down; retry later"


class EventStream(Response):
    """Streams one or more channels to a client as resumable Server-Sent Events.

    Return it from a route. The cursor comes from ``Last-Event-ID`` or ``?lastEventId=``. Without
    one, the client receives live events only. The subscription starts when the response is sent,
    and is released on channel close, eviction, disconnect, drain or cancellation.

    A client is refused temporarily at ``max_subscribers``, during a drain, while the broker is
    unavailable or when file descriptors run low. ``HEAD`` gets the
    same response without a body.

    Args:
        source: a `Channel`, an object with a ``channel`` attribute, or a gateway subscription. A
            subscription sets its own start position for clients without a cursor.
        format: ``"raw"`` sends each event's data without its envelope. The default is
            ``"envelope"`` unless the request has ``?format=raw``.
        from_beginning: replay a channel from its first event to a client without a cursor. For a
            gateway, pass this to ``subscribe`` instead.
        max_queued: backlog limit in live frames. ``None`` uses the source's (256 by default).
        heartbeat: idle seconds before a heartbeat comment is written.
        retry_ms: reconnect delay sent to the client, with ±20% jitter.
        write_timeout: seconds that a write may stay blocked before the client is evicted.
        ids: ``"epoch"`` sends ``<epoch>-<number>``, so that a native EventSource detects a restart,
            and gives a client without a cursor its position in the first frame. ``"plain"`` sends
            only numbers. ``"auto"`` sends the epoch unless the request has ``?ids=plain``. Ignored
            for gateway subscriptions, whose ids are cursors.
        per_process: each of the server's workers publishes all events that its own clients need to
            its copy of the channel. Ignored for gateway subscriptions.
        drain: closes the stream at shutdown. Defaults to a subscription's drain, then to the drain
            in the lifespan state. A channel then falls back to that of its `Sessions`, or of the
            oldest `Sessions` that are entered on the event loop.
        headers: additional response headers.
        refusal: ``"status"`` refuses all clients, including EventSource, with an HTTP status.
        max_age: seconds (±10%) until the stream closes gracefully, so that the client reconnects,
            possibly to another node. ``None`` disables it.
        expires: Unix time at which the credentials expire, if they do. The stream then ends with a
            ``stream_error`` of kind ``token_expired``, and the client resumes with new credentials.
        place: admission slot through which a server limits, lists and closes the stream. See
            `Gateway.place_of`.
        background: task to run after the stream ends, as when the client disconnects.
        rng: returns a number in [0, 1), for jitter.
        clock: returns Unix time.

    Attributes:
        stream_id: identifies the stream in headers and logs. For a gateway subscription it is set
            when the stream opens.

    Raises:
        ConfigError: `source` is a channel that other requests can find, the server runs several
            workers, and neither this stream nor the channel's `Sessions` has ``per_process``.
        TypeError: `source` has an unsupported type.
        ValueError: an option is invalid, or the channel's epoch is not valid in an id.
    """

    media_type = "text/event-stream"
    # False if the body has another format. The stream then adds no byte to its feed's, and avoids
    # the engine, which splits closing bytes at blank lines and ends every body normally.
    _writes_sse = True
    # Set by `_find_drain` if neither an argument nor the lifespan state names a channel's drain.
    _has_implicit_drain = False

    def __init__(
        self,
        source: Channel | StreamSource | WireSource,
        request: Request,
        *,
        format: Format | None = None,  # noqa: A002 - the name of the query parameter
        from_beginning: bool = False,
        max_queued: int | None = None,
        heartbeat: float = 15.0,
        retry_ms: int = 3000,
        write_timeout: float = 30.0,
        ids: Literal["auto", "plain", "epoch"] = "auto",
        per_process: bool = False,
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
        self._options = intern_options(heartbeat, retry_ms, write_timeout, max_age, refusal)
        if format is None:
            query = request.scope["query_string"]
            raw = b"format" in query and query_of(request).get("format") == "raw"
        else:
            raw = parse_format(format) == "raw"
        self._opener = _opener(
            source, request, ids=ids, max_queued=max_queued, raw=raw, from_beginning=from_beginning
        )
        if isinstance(self._opener, ChannelOpener) and not per_process:
            check_workers(self._opener.channel, request.scope)
        self._drain = self._opener.drain if drain is None else drain
        self._max_age = None if max_age is None else max_age * jittered(0.9, 1.1, rng)
        self._expires = expires
        self._slot = place
        self._beats_after_bursts = asks_for_burst_heartbeats(request.scope)
        self._admitted = False  # the slot is held between `open_now` and `open_later`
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
            # Equivalent to init_headers(), but faster.
            self.raw_headers = [*_SSE_HEADERS, *_encoded(own)] if own else [*_SSE_HEADERS]
        if isinstance(self._opener, ChannelOpener):
            # A gateway subscription supplies its own id.
            self._name()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the response."""
        drain = self._find_drain(scope)
        if self._is_refused_by(drain):
            await self._refuse(scope, "draining", _DRAINING)(scope, receive, send)
        elif (refusal := self._acquire_slot(scope)) is not None:
            await refusal(scope, receive, send)
        elif await self._stream_with_slot(scope, receive, send, drain):
            # The engine now owns the stream and runs the background task.
            return
        if self.background is not None:
            await self.background()

    def _find_drain(self, scope: Scope) -> Drain | None:
        drain = drain_of(scope) if self._drain is None else self._drain
        if drain is None and isinstance(self._opener, ChannelOpener):
            self._has_implicit_drain = True
            return find_channel_drain(self._opener.channel)
        return drain

    def _is_refused_by(self, drain: Drain | None) -> bool:
        if drain is None or not drain.draining:
            return False
        if self._has_implicit_drain and isinstance(self._opener, ChannelOpener):
            return not drain._lets_finish(self._opener.channel)  # noqa: SLF001
        return True

    def _report_opening(self, drain: Drain, stream: DrainableStream) -> None:
        """Complete a stream's registration with its drain."""
        if isinstance(self._opener, ChannelOpener):
            channel = self._opener.channel
            drain._note_channel(stream, channel, is_implicit=self._has_implicit_drain)  # noqa: SLF001
        if self._is_refused_by(drain):
            # The drain started while this stream was opening and has not seen it.
            drain.end(stream)

    def _acquire_slot(self, scope: Scope) -> Response | None:
        """Acquire the admission slot. Return the refusal response on failure."""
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
        """Run `_stream`, then release the slot unless the engine has taken over."""
        handed_over = False
        try:
            if scope["method"] == "HEAD" and not isinstance(self._opener, ChannelOpener):
                # Subscribing could create channels. The route has already run GET's checks.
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
        """Write the stream through ASGI, or hand it to the engine and return ``True``."""
        if not _fd_budget.take():
            _fd_warning.log()
            await self._refuse(scope, "stream_limit", _FULL)(scope, receive, send)
            return False
        try:
            # Subscribe only now, so that an unsent response holds no subscription.
            opened = await self._open(scope)
        except OpeningRefused as refused:
            await self._refuse(scope, refused.kind, refused.error)(scope, receive, send)
            return False
        except OpeningDenied as denied:
            await self._deny(scope, denied)(scope, receive, send)
            return False
        feed = opened.feed
        assert feed is not None  # noqa: S101 - only `open_now` joins a group
        # No suspension point from here to the try below.
        if self._is_refused_by(drain):
            # The drain started while this stream was opening and has not seen it.
            feed.abort()
            await self._refuse(scope, "draining", _DRAINING)(scope, receive, send)
            return False
        self._begins(opened)
        if scope["method"] == "HEAD":
            feed.abort()
            await self._send_head(send)
            return False
        retry = retry_bytes(self._retry(), opened.start_id) if opened.retry else HEARTBEAT
        detach = detach_of(scope) if self._writes_sse else None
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
        retry += b"".join(opened.first)
        shared = SharedFeed(engine_of_loop(), feed)
        # Drop these references so that the feed is freed when the stream joins a group.
        del opened, feed
        await self._deliver(
            scope, receive, send, drain=drain, shared=shared, start=start, retry=retry
        )
        return False

    async def _open(self, scope: Scope) -> Opened:
        """Subscribe the client, but give it no event if it loses its access during the wait."""
        if REFUSAL in scope:
            raise scope.pop(REFUSAL)
        had_expired = self._has_expired()
        opened = await self._opener.open()
        is_newly_expired = self._has_expired() and not had_expired
        if is_newly_expired:  # the stream ends before its timer could send this frame
            frame = token_expired_bytes(self._retry(), int(self._clock() * 1000))
            opened.first = (adapt_closing(opened.feed, frame),)
        if is_newly_expired or is_withdrawn(self._slot):
            # A graceful close would first write the backlog, which may have later events.
            end = opened.end or opened.abort
            end()
        return opened

    def _has_expired(self) -> bool:
        return self._expires is not None and self._expires <= self._clock()

    def open_now(self, scope: Scope, *, stay_admitted: bool = False) -> Opened | None:
        """Admit and subscribe the client synchronously, for a server that bypasses ASGI.

        On success, call `write_to` without an ``await`` in between.

        Returns:
            ``None`` if opening would wait or be refused. With `stay_admitted`, the caller must then
            await `open_later`. Otherwise nothing is held, and it should send the response.
        """
        if not self._admit(scope):
            return None
        opened = None
        try:
            opened = self._opener.open_now()
            self._admitted = opened is None and stay_admitted
        finally:
            if not self._admitted:
                self._settle(opened)
        return opened

    async def open_later(self, scope: Scope) -> Opened | None:
        """Like `open_now`, but wait for the source. Return ``None`` if the client is refused.

        The source's refusal is left in ``scope``; see `REFUSAL`.
        """
        admitted = self._admitted
        self._admitted = False
        if not (admitted or self._admit(scope)):
            return None
        opened = None
        try:
            opened = await self._open(scope)
        except OpeningRefused as refused:
            scope[REFUSAL] = refused
        except OpeningDenied:
            pass
        finally:
            self._settle(opened)
        return opened

    def _admit(self, scope: Scope) -> bool:
        return (
            not self._is_refused_by(self._find_drain(scope))
            and scope["method"] == "GET"
            and _fd_budget.take()
            and self._acquire_slot(scope) is None
        )

    def _settle(self, opened: Opened | None) -> None:
        if opened is not None:
            self._begins(opened)
        elif self._slot is not None:
            self._slot.ended()

    def write_to(self, taken: DetachedSocket, opened: Opened, scope: Scope, head: bytes) -> None:
        """Hand the socket to the engine, which writes `head` and then the stream.

        `opened` is the result of `open_now`, and `head` is the encoded HTTP response head.
        """
        drain = self._find_drain(scope)
        retry = retry_bytes(self._retry(), opened.start_id)
        self._hand_over(scope, taken, opened, retry, drain=drain, head=head)

    def _begins(self, opened: Opened) -> None:
        """Add the response headers that depend on the subscription."""
        if not self.stream_id:
            self._name(opened.stream_id)
        self.raw_headers += _encoded(omit_long_cursor(opened.headers))
        _log.debug("stream %s opened", self.stream_id)

    def _name(self, stream_id: str | None = None) -> None:
        self.stream_id = stream_id or os.urandom(16).hex()
        self.raw_headers.append((b"tidegate-stream-id", self.stream_id.encode("ascii")))

    async def _take_socket(self, detach: DetachExtension, send: Send) -> DetachedSocket | None:
        # A detached socket closes with its stream, so the client must not reuse it.
        kept = [
            header for header in self.raw_headers if header[0] not in (b"connection", b"keep-alive")
        ]
        await send({**self._start(), "headers": [*kept, (b"connection", b"close")]})
        # Middleware may delay the head until the first body message.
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
        # Using the group's engine saves a lookup.
        engine = engine_of_loop() if group is None else cast("Engine", group.engine)
        connection = engine.add(
            taken,
            opened.feed,
            group=group,
            first=(retry, *opened.first),
            head=head,
            options=self._options,
            name=self.stream_id,
            drain=drain,
            slot=self._slot,
            max_age=seconds,
            with_token=with_token,
            # Only used at expiry. A separate jittered integer costs 32 bytes per stream.
            retry_ms=self._options.retry_ms if seconds is None else round(self._retry()),
            on_end=self._at_end(taken),
            beats_after_bursts=self._beats_after_bursts,
        )
        transport = transport_of(scope)
        if transport is not None:
            # Keep the transport extension's reset working after the detach.
            transport["reset"] = connection.disconnect
        if drain is not None:
            self._report_opening(drain, connection)

    def _at_end(self, taken: DetachedSocket) -> Callable[[], None] | None:
        """Return a callback that starts the background task, if there is one."""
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
            options=self._options,
            clock=self._clock,
            heartbeat_frame=HEARTBEAT if self._writes_sse else b"",
            beats_after_bursts=self._beats_after_bursts,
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
            is_local = isinstance(self._opener, ChannelOpener)
            drain.close_with_listener(asgi_writer, scope, is_local=is_local)
            self._report_opening(drain, asgi_writer)
        # Write in a new task and listen in the request's. Otherwise each event would resume the
        # whole middleware stack.
        writer = loop.create_task(asgi_writer.run(start, retry if self._writes_sse else b""))
        try:
            await _listen_until(writer, scope, receive, asgi_writer)
        finally:
            # Clean up synchronously first, because cancellation may interrupt the await below.
            _log.debug("stream %s closed: %s", self.stream_id, shared.statistics())
            shared.abort()
            if drain is not None:
                drain.discard(asgi_writer)
            if old is not None:
                old.cancel()
            writer.cancel()
            await asyncio.wait([writer])
        writer.result()

    def _lifetime(self) -> tuple[float | None, bool]:
        """Return the remaining seconds, and whether credential expiry (not age) sets that limit."""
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
        asgi_writer.close_gracefully(last, _LAST_SECONDS)

    def _retry(self) -> float:
        """Return a jittered reconnect delay in milliseconds."""
        retry_ms = self._options.retry_ms
        return jittered(0.8 * retry_ms, 1.2 * retry_ms, self._rng)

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
        form = self._options.refusal
        return refuse(scope, kind, error, form=form, rng=self._rng, clock=self._clock)

    def _deny(self, scope: Scope, denied: OpeningDenied) -> Response:
        return deny(scope, denied.status, denied.code, denied.error, form=self._options.refusal)


def raw_cursor_of(request: Request) -> str | None:
    """Return the request's unvalidated cursor, or ``None``."""
    header = raw_header(request.scope, b"last-event-id")
    return given_cursor(header, read_query_cursor(query_of(request).multi_items()))


def asks_for_poll(request: Request) -> bool:
    """Return whether the client wants the response to end after its replay."""
    return b"tidegate_poll=1" in request.scope["query_string"]


def query_of(request: Request) -> QueryParams:
    """Return ``request.query_params``, cached across requests for short query strings."""
    raw: bytes = request.scope["query_string"]
    return _read_query(raw) if len(raw) <= SHORT_QUERY else request.query_params


@lru_cache(maxsize=1024)
def _read_query(raw: bytes) -> QueryParams:
    return QueryParams(raw)


def cursor_of(request: Request) -> Cursor:
    """Parse the request's cursor."""
    return parse_cursor(
        raw_header(request.scope, b"last-event-id"),
        read_query_cursor(query_of(request).multi_items()),
        epoch_header=(
            request.headers.get("tidegate-epoch") or request.headers.get("x-qwen-event-epoch")
        ),
        epoch_query=query_of(request).get("epoch"),
    )


def _encoded(headers: Mapping[str, str]) -> list[tuple[bytes, bytes]]:
    return [(name.encode("ascii"), value.encode("latin-1")) for name, value in headers.items()]


def _opener(
    source: object,
    request: Request,
    *,
    ids: Literal["auto", "plain", "epoch"],
    max_queued: int | None,
    raw: bool,
    from_beginning: bool,
) -> Opener:
    channel = source if isinstance(source, Channel) else getattr(source, "channel", None)
    if isinstance(channel, Channel):
        if ids == "auto":
            ids = "plain" if query_of(request).get("ids") == "plain" else "epoch"
        cursor = cursor_of(request)
        if cursor.rejected is not None:
            events = "all events from the beginning" if from_beginning else "live events only"
            _log.warning("invalid cursor ignored; sending %s: %s", events, cursor.rejected)
        return ChannelOpener(
            channel,
            cursor,
            from_beginning=from_beginning,
            raw=raw,
            with_epoch=ids == "epoch",
            max_queued=max_queued,
            # Sessions count deliveries. Plain channels do not.
            deliveries=getattr(source, "deliveries", None),
        )
    # isinstance() on a protocol is slow.
    if hasattr(source, "open_wire"):
        if from_beginning:
            raise ValueError("for a gateway subscription, pass from_beginning to subscribe()")
        # Other wire sources encode their own frames.
        wire: Any = source.as_raw() if raw and hasattr(source, "as_raw") else source
        if asks_for_poll(request) and hasattr(wire, "as_poll"):
            wire = wire.as_poll()
        # A source built from this request has already parsed the cursor.
        known = getattr(source, "knows_cursor", False)
        return WireOpener(wire, None if known else raw_cursor_of(request), max_queued)
    raise TypeError(
        f"a stream's source must be or have a Channel, or be a gateway's subscription, "
        f"not {source!r}"
    )


async def _listen_until(
    writer: asyncio.Task[None], scope: Scope, receive: Receive, asgi_writer: AsgiWriter
) -> None:
    """Watch for a client disconnect until the writer task ends."""
    loop = asyncio.get_running_loop()
    listening = True

    def stop(_: asyncio.Task[None]) -> None:
        # This callback may run after a disconnect has already exited the timeout.
        if listening:
            timeout.reschedule(loop.time())

    with suppress(TimeoutError):
        async with asyncio.timeout(None) as timeout:
            writer.add_done_callback(stop)
            try:
                await _listen(scope, receive, asgi_writer)
            finally:
                listening = False
    await asyncio.wait([writer])


async def _listen(scope: Scope, receive: Receive, asgi_writer: AsgiWriter) -> None:
    """Tell the writer when the client has disconnected."""
    try:
        await wait_for_disconnect(scope, receive)
    except Exception:  # noqa: BLE001 - the connection state is unknown
        _log.debug("receive() failed; treating the client as disconnected", exc_info=True)
    asgi_writer.gone()
