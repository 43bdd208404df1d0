"""An SSE client for testing an in-process ASGI app or a URL."""

from __future__ import annotations

import asyncio
import json
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import unquote

from tidegate._internal.extras import needs_extra
from tidegate.errors import NotAnEventStream, StreamRefused
from tidegate.sse import Decoder

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping


_CHUNKS: Final = 64
_END_SECONDS: Final = 5.0
_MAX_BODY: Final = 65536


class SseEvent(NamedTuple):
    """One event of a stream.

    Attributes:
        type: the event type.
        data: the decoded JSON, or the raw string if it is not JSON.
        id: the current last event id; ``""`` if there is none.
    """

    type: str
    data: Any
    id: str


class SseStream:
    """An event stream response. It can be iterated once.

    Attributes:
        status: always 200.
        headers: the response headers, with lowercase names.
    """

    def __init__(self, response: _AppResponse | _UrlResponse, last_event_id: str) -> None:
        self.status = response.status
        self.headers = dict(response.headers)
        self._decoder = Decoder(last_event_id=last_event_id)
        self._events = self._read(response)

    @property
    def retry(self) -> int | None:
        """The last ``retry:`` value received, in milliseconds."""
        return self._decoder.retry

    @property
    def last_event_id(self) -> str:
        """The cursor to resume from; ``""`` if there is none."""
        return self._decoder.last_event_id

    def __aiter__(self) -> AsyncGenerator[SseEvent]:
        return self._events

    async def take(self, n: int, *, timeout: float = 5.0) -> list[SseEvent]:  # noqa: ASYNC109
        """Return the next ``n`` events, waiting at most ``timeout`` seconds in total.

        Raises:
            AssertionError: the stream ended or timed out. The message lists the events received.
        """
        taken: list[SseEvent] = []
        try:
            async with asyncio.timeout(timeout):
                while len(taken) < n:
                    taken.append(await anext(self._events))
        except (StopAsyncIteration, TimeoutError) as error:
            what = "in time" if isinstance(error, TimeoutError) else "before the stream ended"
            shown = "".join(f"\n  {event.type} {event.data!r}" for event in taken)
            raise AssertionError(f"{len(taken)} of {n} events arrived {what}{shown}") from None
        return taken

    async def _read(self, response: _AppResponse | _UrlResponse) -> AsyncGenerator[SseEvent]:
        async for chunk in response.chunks():
            for event in self._decoder.feed(chunk):
                yield SseEvent(event.type, _decoded(event.data), event.id)


class SseClient:
    """Opens event streams on an in-process ASGI app (without a socket) or a base URL.

    The app's lifespan is not run, so start its dependencies first, e.g. with
    ``async with gateway``. Cursors are not remembered: pass ``cursor=`` to resume. Use the client
    in one event loop.

    A started `Gateway` is an ASGI app too, as in
    ``SseClient(gateway).stream("/v1/stream?channel=room:1")``. It needs ``authorize=`` or
    ``allow_unauthenticated=True`` for that. A live query sends events of the type
    ``query_result``, whose value is ``event.data["data"]["result"]``.

    Args:
        target: an ASGI app, or a URL such as ``http://127.0.0.1:8000``; that needs httpx.
        headers: sent with each request.
    """

    def __init__(
        self, target: Callable[..., Any] | str, *, headers: Mapping[str, str] = {}
    ) -> None:
        self._target = target
        self._headers = {"accept": "text/event-stream", **_lower(headers)}

    @asynccontextmanager
    async def stream(
        self, path: str, *, cursor: str | None = None, headers: Mapping[str, str] = {}
    ) -> AsyncIterator[SseStream]:
        """Open a stream for the duration of the block. ``path`` may include a query string.

        ``cursor`` is sent as ``Last-Event-ID``.

        Raises:
            StreamRefused: the status is not 200.
            NotAnEventStream: the content type is not ``text/event-stream``.
            MissingExtra: the target is a URL, and httpx is not installed.
        """
        sent = self._headers | _lower(headers)
        if cursor is not None:
            sent["last-event-id"] = cursor
        opened = (
            _open_url(self._target + path, sent)
            if isinstance(self._target, str)
            else _open_app(self._target, path, sent)
        )
        async with opened as response:
            await _check(response)
            stream = SseStream(response, cursor or "")
            try:
                yield stream
            finally:
                await aiter(stream).aclose()

    async def events(
        self, path: str, *, cursor: str | None = None, headers: Mapping[str, str] = {}
    ) -> AsyncGenerator[SseEvent]:
        """Iterate over a stream's events; see `stream`. Close the iterator if you stop early."""
        async with self.stream(path, cursor=cursor, headers=headers) as stream:
            async for event in stream:
                yield event

    async def collect(
        self,
        path: str,
        n: int,
        *,
        cursor: str | None = None,
        headers: Mapping[str, str] = {},
        timeout: float = 5.0,  # noqa: ASYNC109
    ) -> list[SseEvent]:
        """Open a stream, return its first ``n`` events and end it; see `SseStream.take`."""
        async with self.stream(path, cursor=cursor, headers=headers) as stream:
            return await stream.take(n, timeout=timeout)


def _decoded(data: str) -> Any:
    try:
        return json.loads(data)
    except ValueError:
        return data


def _lower(headers: Mapping[str, str]) -> dict[str, str]:
    return {name.lower(): value for name, value in headers.items()}


async def _check(response: _AppResponse | _UrlResponse) -> None:
    if response.status != 200:
        body = b""
        async for chunk in response.chunks():
            body += chunk
            if len(body) > _MAX_BODY:
                break
        answer = _decoded(body.decode("utf-8", "replace"))
        if not isinstance(answer, dict):
            answer = {"error": str(answer)}
        raise StreamRefused(response.status, answer.get("code"), str(answer.get("error")))
    content_type = response.headers.get("content-type", "")
    if content_type.partition(";")[0].strip().lower() != "text/event-stream":
        raise NotAnEventStream(content_type)


# -- an app in this process ------------------------------------------------------------------


class _AppResponse:
    """Receives an ASGI app's response incrementally."""

    def __init__(self) -> None:
        self.status = 0
        self.headers: dict[str, str] = {}
        self._headers_received = asyncio.Event()
        self._chunks: asyncio.Queue[bytes | None] = asyncio.Queue(_CHUNKS)  # `None` ends the body
        self._request_delivered = False  # once set, `receive` only waits for the disconnect
        self._app_returned = False
        self._disconnected = asyncio.Event()  # set when the test leaves the stream's block

    async def receive(self) -> dict[str, Any]:
        if not self._request_delivered:
            self._request_delivered = True
            return {"type": "http.request", "body": b"", "more_body": False}
        await self._disconnected.wait()
        return {"type": "http.disconnect"}

    async def send(self, message: Mapping[str, Any]) -> None:
        if self._disconnected.is_set():
            # Like a server, drop data sent after the client disconnected.
            await asyncio.sleep(0)
            return
        if message["type"] == "http.response.start":
            self.status = message["status"]
            self.headers = {
                name.decode("latin-1").lower(): value.decode("latin-1")
                for name, value in message.get("headers", [])
            }
            self._headers_received.set()
        elif message["type"] == "http.response.body":
            if message.get("body"):
                await self._put(message["body"])
            if not message.get("more_body"):
                await self._put(None)

    async def _put(self, chunk: bytes | None) -> None:
        putting = asyncio.ensure_future(self._chunks.put(chunk))
        disconnect = asyncio.ensure_future(self._disconnected.wait())
        try:
            await asyncio.wait((putting, disconnect), return_when=asyncio.FIRST_COMPLETED)
        finally:
            putting.cancel()
            disconnect.cancel()

    async def wait_for_headers(self, running: Awaitable[None]) -> None:
        """Wait for the response headers, or raise the app's error if it fails first."""
        headers = asyncio.ensure_future(self._headers_received.wait())
        ended = asyncio.ensure_future(running)
        try:
            await asyncio.wait((headers, ended), return_when=asyncio.FIRST_COMPLETED)
            if not self._headers_received.is_set():
                await ended
                raise AssertionError("the app returned without a response")
        finally:
            headers.cancel()

    def end_body(self) -> None:
        """End the body because the app has returned."""
        self._app_returned = True
        if self._chunks.empty():
            self._chunks.put_nowait(None)

    def disconnect(self) -> None:
        """Disconnect the client."""
        self._disconnected.set()

    async def chunks(self) -> AsyncGenerator[bytes]:
        while not (self._app_returned and self._chunks.empty()):
            if (chunk := await self._chunks.get()) is None:
                return
            yield chunk


@asynccontextmanager
async def _open_app(
    app: Callable[..., Any], path: str, headers: Mapping[str, str]
) -> AsyncIterator[_AppResponse]:
    response = _AppResponse()
    raw_path, _, query = path.partition("?")
    scope = {
        "type": "http",
        "asgi": {"version": "3.0", "spec_version": "2.3"},
        "http_version": "1.1",
        "method": "GET",
        "scheme": "http",
        "path": unquote(raw_path),
        "raw_path": raw_path.encode("ascii"),
        "query_string": query.encode("ascii"),
        "root_path": "",
        "headers": [(b"host", b"testserver")]
        + [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers.items()],
        "client": ("127.0.0.1", 1),
        "server": ("testserver", 80),
        "state": {},
        "extensions": {},
    }

    async def run() -> None:
        try:
            await app(scope, response.receive, response.send)
        finally:
            response.end_body()

    running = asyncio.ensure_future(run())
    try:
        await response.wait_for_headers(running)
        yield response
    finally:
        response.disconnect()
        done, _ = await asyncio.wait([running], timeout=_END_SECONDS)
        if not done:
            running.cancel()
            await asyncio.wait([running])
        # The app's error is the cause of any error in the block.
        if not running.cancelled() and (error := running.exception()) is not None:
            raise error


# -- a URL --------------------------------------------------------------------------------------


class _UrlResponse:
    def __init__(self, response: Any) -> None:
        self.status: int = response.status_code
        self.headers: Mapping[str, str] = response.headers
        self._response = response

    async def chunks(self) -> AsyncGenerator[bytes]:
        async for chunk in self._response.aiter_raw():
            yield chunk


@asynccontextmanager
async def _open_url(url: str, headers: Mapping[str, str]) -> AsyncIterator[_UrlResponse]:
    with needs_extra("client"):
        import httpx  # noqa: PLC0415 - optional dependency
    limits = httpx.Timeout(5.0, read=None)
    async with (
        httpx.AsyncClient(timeout=limits, trust_env=False) as client,
        client.stream("GET", url, headers={**headers, "accept-encoding": "identity"}) as response,
    ):
        yield _UrlResponse(response)
