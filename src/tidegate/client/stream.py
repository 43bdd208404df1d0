"""Read a stream with asyncio: `connect`."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import random as random_module
from typing import TYPE_CHECKING, Final, Self

from tidegate.client.core import BaseStream, Step, StreamCore
from tidegate.client.http import (
    checked_async_client,
    checked_url,
    describe_error,
    failed,
    find_library,
    httpx,
    read_body,
    timeouts,
)
from tidegate.client.reconnect import DEFAULT_RETRY, Verdict
from tidegate.client.target import Selection
from tidegate.errors import ChainBroken, ChannelsDenied, ConcurrentConsumers
from tidegate.sse.decoder import DEFAULT_MAX_BYTES

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
    from types import TracebackType

    import httpx2

    from tidegate.client.events import StreamEvent
    from tidegate.client.state import StateCallback


STALL_TIMEOUT: Final = 45.0
"""Seconds of silence after which a connection is dead. Servers send a heartbeat every 15 s."""

_NOT_ENTERED: Final = (
    "the stream was not entered, so nothing would close it; write: "
    "async with connect(url) as stream: async for event in stream: …"
)


def connect(
    url: str,
    *,
    channels: Iterable[str] | None = None,
    tail: int | None = None,
    from_beginning: bool = False,
    tags: Mapping[str, str] | None = None,
    allow_partial: bool = False,
    token: str | None = None,
    get_token: Callable[[], str | Awaitable[str]] | None = None,
    last_event_id: int | str | None = None,
    epoch: str | None = None,
    max_queued: int | None = None,
    headers: Mapping[str, str] | None = None,
    client: httpx.AsyncClient | httpx2.AsyncClient | None = None,
    stall_timeout: float = STALL_TIMEOUT,
    retry: float = DEFAULT_RETRY,
    max_attempts: int | None = None,
    max_event_bytes: int = DEFAULT_MAX_BYTES,
    plain: bool = False,
    on_state: StateCallback | None = None,
    random: Callable[[], float] = random_module.random,
) -> ClientStream:
    """Subscribe to a session or to channels, reconnecting and resuming automatically.

    ::

        async with connect("http://127.0.0.1:8765/session/a1") as stream:
            async for event in stream:
                print(event.id, event.type, event.data)

    Entering opens the stream and retries connection errors, 5xx, 408 and 429. A rejection sent as a
    lone ``stream_error`` frame (for browsers) is retried too, and is not yielded. If that response
    has no ``Content-Length``, the retries happen during the first iteration instead.

    A dropped stream resumes after the server's ``retry`` plus a random delay of up to 1 s, 2 s, 4
    s, … 30 s. Iteration ends on 204 or when the session closes. Permanent failures raise on entry
    or during iteration: `StreamRefused` (401 after one token refresh, or another 4xx) and
    `NotAnEventStream`.

    Pass `channels` to receive a gateway's channels over one connection::

        async with connect("http://127.0.0.1:8765", channels=["room:1", "user:7"]) as stream:
            async for event in stream:
                print(event.channel, event.type, event.data)

    Each channel event carries its predecessor's position in ``prev``. An unexpected gap raises
    `ChainBroken` once; iterating again reconnects from before the gap. Duplicates are skipped.
    If the server denies some of the channels, also at a reconnect, the iteration raises
    `ChannelsDenied` and the stream ends.

    Without `last_event_id`, only live events are received. If the server sends no starting cursor,
    a disconnect before the first event can lose events.

    Args:
        url: ``http://HOST/session/ID`` (``/events`` is optional), the server's base URL with any
            mount path when using `channels`, or any other SSE endpoint. The query is preserved.
        channels: channel names, unless the URL is ``…/v1/stream?channel=…``.
        tail: start with this many recent events per channel. Ignored once there is a cursor.
        from_beginning: start with each channel's oldest retained event. Ignored once there is a
            cursor.
        tags: receive only channel events that have all of these tags.
        allow_partial: continue without the channels that the server denies. Each ``stream_open``
            frame lists them in ``denied``.
        token: sent as ``Authorization: Bearer``, never in the URL.
        get_token: called when there is no token, and after a 401; may be async. Two 401s in a row
            end the stream. Its exceptions propagate, and the next iteration calls it again.
        last_event_id: resume after this ``stream.cursor``. Sessions also accept an event number,
            where 0 requests all retained events.
        epoch: the epoch of a numeric `last_event_id`, used to detect a server restart.
        max_queued: the server-side backlog limit, in events. If ``/capabilities`` does not
            advertise support, it is omitted with a warning.
        headers: extra request headers, such as ``Tidegate-Client-Id``.
        client: an httpx or httpx2 client to reuse; the caller closes it.
        stall_timeout: reconnect after this many seconds without data or heartbeats.
        retry: reconnection delay in seconds, until the server sends its own.
        max_attempts: raise `StreamUnavailable` after this many consecutive failures.
        max_event_bytes: the largest frame to accept, including its envelope.
        plain: read generic SSE without Tidegate envelopes; data is yielded as a string.
        on_state: called with a `StreamState` on each phase change.
        random: returns a number in [0, 1), for jitter.

    Raises:
        TypeError: an argument has the wrong type.
        ValueError: an argument is out of range. The server's `max_queued` range is checked on
            entry.
    """
    selection = Selection.given(channels, tags, tail, from_beginning)
    core = StreamCore(
        checked_url(url),
        last_event_id=last_event_id,
        epoch=epoch,
        token=token,
        refreshable=get_token is not None,
        max_queued=max_queued,
        selection=selection if selection.has_options else None,
        allow_partial=allow_partial,
        headers=headers,
        plain=plain,
        retry=retry,
        max_attempts=max_attempts,
        max_event_bytes=max_event_bytes,
        on_state=on_state,
        random=random,
    )
    return ClientStream(
        core, get_token=get_token, client=checked_async_client(client), stall_timeout=stall_timeout
    )


class ClientStream(BaseStream):
    """The async context manager and iterator returned by `connect`.

    Leaving a loop does not close the stream; a later ``async for`` continues it. The cursor
    advances when the next event is requested. Delivery is therefore exactly once within a process,
    and at least once across a crash.

    Cancelling ``anext`` keeps the connection and loses no events, so ``asyncio.timeout`` can be
    used to poll. Leaving the context cancels pending work and closes the response. Only one task
    may iterate.

    There is no read-ahead: a consumer that stops iterating is a slow client to the server.
    """

    def __init__(
        self,
        core: StreamCore,
        *,
        get_token: Callable[[], str | Awaitable[str]] | None,
        client: httpx.AsyncClient | None,
        stall_timeout: float,
    ) -> None:
        super().__init__(core)
        self._get_token = get_token
        self._client = client
        self._owns_client = client is None
        self._request_error: type[httpx.RequestError] = find_library(client).RequestError
        self._timeouts = timeouts(stall_timeout)
        self._response: httpx.Response | None = None
        self._chunks: AsyncIterator[bytes] | None = None
        # The current step runs as a task so that cancelling the consumer keeps the connection. The
        # consumer creates and awaits it; aclose() cancels it.
        self._work: asyncio.Task[None] | None = None
        self._consuming = False

    async def __aenter__(self) -> Self:
        if self._entered:
            raise RuntimeError("a stream can only be entered once; call connect() again")
        self._entered = True
        try:
            while self._core.opening:
                await self._advance()
        except BaseException:
            await self.aclose()
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.aclose()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> StreamEvent:
        if not self._entered:
            raise RuntimeError(_NOT_ENTERED)
        if self._consuming:
            raise ConcurrentConsumers
        self._consuming = True
        try:
            while True:
                event = self._core.take()
                if event is not None:
                    return event
                if self._core.step is Step.DONE:
                    raise StopAsyncIteration
                await self._advance()
        except ChainBroken, ChannelsDenied:
            # Do not await here: a cancellation would replace the error. The previous step has
            # already finished.
            self._work = asyncio.create_task(self._drop())
            raise
        finally:
            self._consuming = False

    async def reopen(
        self, last_event_id: int | str | None = None, epoch: str | None = None
    ) -> None:
        """Discard buffered events and resume from another cursor, without a retry delay.

        The request is sent on the next iteration. Before the context is entered, this only sets the
        starting cursor.

        Raises:
            ConcurrentConsumers: another consumer is waiting for an event.
            RuntimeError: the stream is closed.
            TypeError: `last_event_id` has the wrong type.
            ValueError: `last_event_id` is invalid.
        """
        if self._consuming:
            raise ConcurrentConsumers
        if self._core.end_reason == "closed":
            raise RuntimeError("the stream is closed")
        cursor = self._core.given(last_event_id, epoch)
        await self._stop()
        self._core.reopen(cursor)

    async def aclose(self) -> None:
        """Cancel pending work, close the response and end any waiting iteration. Idempotent."""
        self._core.close()
        try:
            await self._stop()
        finally:
            if self._owns_client and self._client is not None:
                await self._client.aclose()

    async def _advance(self) -> None:
        work = self._work
        if work is None:
            work = self._work = asyncio.create_task(self._take_step())
        await asyncio.wait({work})
        if self._work is work:
            self._work = None
        if not work.cancelled():  # if aclose() cancelled it, the caller rechecks the step
            work.result()

    async def _take_step(self) -> None:
        core = self._core
        match core.step:
            case Step.TOKEN if self._get_token is not None:
                token = self._get_token()
                core.got_token(await token if inspect.isawaitable(token) else token)
            case Step.WAIT:
                await asyncio.sleep(core.delay)
                core.waited()
            case Step.READ:
                await self._read()
            case _:
                await self._request()

    def _http(self) -> httpx.AsyncClient:
        if self._client is None:
            self._client = httpx.AsyncClient()
        return self._client

    async def _request(self) -> None:
        core = self._core
        client = self._http()
        preflight = core.step is Step.PREFLIGHT
        request = core.request()
        try:
            response = await client.send(
                client.build_request(
                    request.method,
                    request.url,
                    headers=find_library(client).Headers(request.headers, encoding="utf-8"),
                    content=request.body,
                    timeout=self._timeouts,
                ),
                stream=True,
                follow_redirects=True,
            )
        except self._request_error as error:
            failed(core, error)
            return
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(response.aclose)
            if preflight:
                try:
                    body = await read_body(response)
                except self._request_error as error:
                    failed(core, error)
                    return
                core.got_capabilities(response.status_code, response.headers, body)
                return
            verdict = core.answered(response.status_code, response.headers)
            if verdict is Verdict.REFUSED:
                body = b""
                with contextlib.suppress(self._request_error):
                    body = await read_body(response)
                raise core.refused(response.reason_phrase, body)
            if verdict is Verdict.OPEN:
                self._response, self._chunks = response, response.aiter_bytes()
                stack.pop_all()

    async def _read(self) -> None:
        core = self._core
        chunks = self._chunks
        try:
            chunk = None if chunks is None else await anext(chunks, None)
            if chunk is None:
                core.ended()
            else:
                core.feed(chunk)
        except self._request_error as error:
            core.failed(describe_error(error))
        finally:
            if core.step is not Step.READ:
                await self._drop()

    async def _stop(self) -> None:
        work = self._work
        self._work = None
        try:
            if work is not None:
                work.cancel()
                await asyncio.wait({work})
                if not work.cancelled():
                    work.exception()  # mark it retrieved; it no longer matters
        finally:
            await self._drop()

    async def _drop(self) -> None:
        response = self._response
        self._response = None
        self._chunks = None
        if response is not None:
            with contextlib.suppress(self._request_error):
                await response.aclose()
