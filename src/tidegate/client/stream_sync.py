"""Read a stream without an event loop: `connect_sync`."""

from __future__ import annotations

import contextlib
import random as random_module
import socket
import threading
from typing import TYPE_CHECKING, Final, Self

from tidegate.client.core import BaseStream, Step, StreamCore
from tidegate.client.http import (
    checked_sync_client,
    checked_url,
    describe_error,
    failed,
    find_library,
    httpx,
    read_body_sync,
    send_sync,
    timeouts,
)
from tidegate.client.reconnect import DEFAULT_RETRY, Verdict
from tidegate.client.stream import STALL_TIMEOUT
from tidegate.client.target import Selection
from tidegate.errors import ChainBroken, ChannelsDenied, ConcurrentConsumers
from tidegate.sse.decoder import DEFAULT_MAX_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping
    from types import TracebackType

    import httpx2

    from tidegate.client.events import StreamEvent
    from tidegate.client.state import StateCallback


_NOT_ENTERED: Final = (
    "the stream was not entered, so nothing would close it; write: "
    "with connect_sync(url) as stream: for event in stream: …"
)


def connect_sync(
    url: str,
    *,
    channels: Iterable[str] | None = None,
    tail: int | None = None,
    from_beginning: bool = False,
    tags: Mapping[str, str] | None = None,
    allow_partial: bool = False,
    token: str | None = None,
    get_token: Callable[[], str] | None = None,
    last_event_id: int | str | None = None,
    epoch: str | None = None,
    max_queued: int | None = None,
    headers: Mapping[str, str] | None = None,
    client: httpx.Client | httpx2.Client | None = None,
    stall_timeout: float = STALL_TIMEOUT,
    retry: float = DEFAULT_RETRY,
    max_attempts: int | None = None,
    max_event_bytes: int = DEFAULT_MAX_BYTES,
    plain: bool = False,
    on_state: StateCallback | None = None,
    random: Callable[[], float] = random_module.random,
) -> SyncClientStream:
    """Blocking version of `connect`.

    ::

        with connect_sync("http://127.0.0.1:8765/session/a1") as stream:
            for event in stream:
                print(event.id, event.type, event.data)

    The arguments and errors are the same, except that `get_token` is synchronous and `client` is a
    ``Client`` of httpx or httpx2. Entering retries until `max_attempts` is reached or another
    thread calls `SyncClientStream.close`.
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
    return SyncClientStream(
        core, get_token=get_token, client=checked_sync_client(client), stall_timeout=stall_timeout
    )


class SyncClientStream(BaseStream):
    """Blocking version of `ClientStream`, returned by `connect_sync`.

    One thread iterates; any thread may call `close`. There is no background thread or read-ahead.
    """

    def __init__(
        self,
        core: StreamCore,
        *,
        get_token: Callable[[], str] | None,
        client: httpx.Client | None,
        stall_timeout: float,
    ) -> None:
        super().__init__(core)
        self._get_token = get_token
        self._client = client
        self._owns_client = client is None
        self._request_error: type[httpx.RequestError] = find_library(client).RequestError
        self._timeouts = timeouts(stall_timeout)
        self._response: httpx.Response | None = None
        self._chunks: Iterator[bytes] | None = None
        # Held while iterating or cleaning up.
        self._lock = threading.Lock()
        self._closing = threading.Event()

    def __enter__(self) -> Self:
        if self._entered:
            raise RuntimeError("a stream can only be entered once; call connect_sync() again")
        self._entered = True
        try:
            with self._exclusive():
                while self._core.opening and not self._closing.is_set():
                    self._take_step()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> StreamEvent:
        if not self._entered:
            raise RuntimeError(_NOT_ENTERED)
        with self._exclusive():
            while not self._closing.is_set():
                try:
                    event = self._core.take()
                except ChainBroken, ChannelsDenied:
                    self._drop()
                    raise
                if event is not None:
                    return event
                if self._core.step is Step.DONE:
                    break
                self._take_step()
        raise StopIteration

    def reopen(self, last_event_id: int | str | None = None, epoch: str | None = None) -> None:
        """Discard buffered events and resume from another cursor, without a retry delay.

        The request is sent on the next iteration. Before the context is entered, this only sets the
        starting cursor.

        Raises:
            ConcurrentConsumers: another consumer is waiting for an event.
            RuntimeError: the stream is closed.
            TypeError: `last_event_id` has the wrong type.
            ValueError: `last_event_id` is invalid.
        """
        with self._exclusive():
            if self._closing.is_set():
                raise RuntimeError("the stream is closed")
            cursor = self._core.given(last_event_id, epoch)
            self._drop()
            self._core.reopen(cursor)

    def close(self) -> None:
        """Close the response and end the iteration. Idempotent, and safe from any thread.

        A thread that is waiting for an event stops immediately. One that is connecting stops after
        that attempt.
        """
        self._closing.set()
        if self._lock.acquire(blocking=False):
            try:
                self._clean_up()
            finally:
                self._lock.release()
        else:
            self._shut_down()

    @contextlib.contextmanager
    def _exclusive(self) -> Iterator[None]:
        if not self._lock.acquire(blocking=False):
            if not self._closing.is_set():
                raise ConcurrentConsumers
            # The holder is finishing or cleaning up, so this wait is short.
            self._lock.acquire()
        try:
            yield
        finally:
            self._lock.release()
            # Check after releasing: a close() that found the lock held could not clean up.
            if self._closing.is_set():
                self.close()

    def _clean_up(self) -> None:
        self._core.close()
        try:
            self._drop()
        finally:
            if self._owns_client and self._client is not None:
                self._client.close()

    def _shut_down(self) -> None:
        """Shut down the socket to wake a thread blocked in a read."""
        response = self._response
        stream = None if response is None else response.extensions.get("network_stream")
        raw = None if stream is None else stream.get_extra_info("socket")
        if raw is not None:
            with contextlib.suppress(OSError):
                raw.shutdown(socket.SHUT_RDWR)

    def _take_step(self) -> None:
        core = self._core
        match core.step:
            case Step.TOKEN if self._get_token is not None:
                core.got_token(self._get_token())
            case Step.WAIT:
                if not self._closing.wait(core.delay):
                    core.waited()
            case Step.READ:
                self._read()
            case _:
                self._request()

    def _http(self) -> httpx.Client:
        if self._client is None:
            self._client = httpx.Client()
        return self._client

    def _request(self) -> None:
        core = self._core
        client = self._http()
        preflight = core.step is Step.PREFLIGHT
        request = core.request()
        try:
            response = send_sync(
                client,
                client.build_request(
                    request.method,
                    request.url,
                    headers=find_library(client).Headers(request.headers, encoding="utf-8"),
                    content=request.body,
                    timeout=self._timeouts,
                ),
                follow_redirects=True,
            )
        except self._request_error as error:
            failed(core, error)
            return
        with contextlib.ExitStack() as stack:
            stack.callback(response.close)
            if preflight:
                try:
                    body = read_body_sync(response)
                except self._request_error as error:
                    failed(core, error)
                    return
                core.got_capabilities(response.status_code, response.headers, body)
                return
            verdict = core.answered(response.status_code, response.headers)
            if verdict is Verdict.REFUSED:
                body = b""
                with contextlib.suppress(self._request_error):
                    body = read_body_sync(response)
                raise core.refused(response.reason_phrase, body)
            if verdict is Verdict.OPEN:
                self._response, self._chunks = response, response.iter_bytes()
                stack.pop_all()

    def _read(self) -> None:
        core = self._core
        chunks = self._chunks
        try:
            chunk = None if chunks is None else next(chunks, None)
            if chunk is None:
                core.ended()
            else:
                core.feed(chunk)
        except self._request_error as error:
            if not self._closing.is_set():
                core.failed(describe_error(error))
        finally:
            if core.step is not Step.READ:
                self._drop()

    def _drop(self) -> None:
        response = self._response
        self._response = None
        self._chunks = None
        if response is not None:
            with contextlib.suppress(self._request_error):
                response.close()
