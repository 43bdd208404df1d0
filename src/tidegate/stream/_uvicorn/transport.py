"""A transport wrapper that inspects the response head as uvicorn writes it."""

from __future__ import annotations

import asyncio
import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from typing import Any


_INTERIM: Final = re.compile(rb"HTTP/1\.1 1\d\d ")
# These two search a lowercase head in which every line ends with CRLF.
_UNSUITABLE: Final = re.compile(rb"\r\ncontent-(?:length:|encoding:(?! identity\r\n))")
_CODING: Final = re.compile(rb"\r\ntransfer-encoding:([^\r]*)")


class HeadWatch:
    """Inspects one response head.

    With `identity`, it also removes chunked encoding from the head and body, for clients that do
    not support it.
    """

    __slots__ = ("_identity", "_unchunker", "_waiter", "chunked", "over", "suitable")

    def __init__(self, *, identity: bool) -> None:
        self._identity = identity
        self._unchunker: Unchunker | None = None
        self._waiter: asyncio.Future[None] | None = None
        self.suitable: bool | None = None
        """Whether the response can be detached. ``None`` until the head is written."""
        self.chunked = False
        """Whether the body uses chunked encoding."""
        self.over = False
        """Whether later writes can bypass this watcher."""

    def passed(self, data: bytes) -> bytes:
        """Inspect outgoing data and return the bytes to write in its place."""
        if self._unchunker is not None:
            return self._unchunker.feed(data)
        if _INTERIM.match(data):
            return data
        head, blank, rest = data.partition(b"\r\n\r\n")
        lowered = head.lower() + b"\r\n"
        codings = list(_CODING.finditer(lowered))
        chunked = len(codings) == 1 and codings[0][1].strip() == b"chunked"
        self.suitable = (
            bool(blank)
            and head.startswith(b"HTTP/1.1 200 ")
            and (chunked or not codings)
            and _UNSUITABLE.search(lowered) is None
        )
        self.chunked = chunked and not self._identity
        if chunked and blank and self._identity:
            self._unchunker = Unchunker()
            kept = head[: codings[0].start()] + head[codings[0].end() :]
            data = kept + blank + self._unchunker.feed(rest)
        else:
            self.over = True
        self.wake()
        return data

    async def seen(self) -> None:
        """Wait until the head was written, or `wake` is called."""
        if self.suitable is None:
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter

    def wake(self) -> None:
        """Wake the task waiting in `seen`, even if no head was written."""
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class Unchunker:
    """Incrementally decodes a chunked body, split at any byte. No I/O.

    The input comes from this process's server. An invalid chunk size raises `ValueError`.
    """

    __slots__ = ("_line", "_missing", "over")

    def __init__(self) -> None:
        self._line = b""
        # Bytes remaining in the current chunk, including its CRLF.
        self._missing = 0
        self.over = False
        """Whether the last chunk was seen. Trailers are dropped."""

    def feed(self, data: bytes) -> bytes:
        """Return the body bytes contained in `data`."""
        data = self._line + data
        self._line = b""
        at = 0
        body = []
        while at < len(data) and not self.over:
            if self._missing:
                # Exclude the trailing CRLF, which may be split across calls.
                body.append(data[at : at + max(0, self._missing - 2)])
                end = min(at + self._missing, len(data))
                self._missing -= end - at
                at = end
                continue
            end = data.find(b"\r\n", at)
            if end < 0:
                self._line = data[at:]
                break
            size = int(data[at:end].partition(b";")[0], 16)
            self.over = size == 0
            self._missing = size + 2
            at = end + 2
        return b"".join(body)


class WatchedTransport(asyncio.Transport):
    """Wraps the loop's transport so that writes can be inspected.

    The protocol receives this wrapper, so neither the loop nor the server is patched. Without a
    watcher it costs one extra call per operation.
    """

    __slots__ = ("_transport", "_watch")

    def __init__(self, transport: asyncio.Transport) -> None:
        # super().__init__() would allocate an unused dict.
        self._transport = transport
        self._watch: HeadWatch | None = None

    def watch(self, watch: HeadWatch) -> None:
        """Pass writes through `watch` until it is done."""
        self._watch = watch

    def unwatch(self) -> None:
        """Remove the watcher and wake any task waiting for the head."""
        if self._watch is not None:
            self._watch.wake()
            self._watch = None

    def release(self, protocol: asyncio.BaseProtocol) -> None:
        """Close the loop's descriptor and behave as a closed transport from now on.

        Unsent data is lost, but a duplicate descriptor keeps the connection open. The loop calls
        ``connection_lost`` on `protocol`.
        """
        transport = self._transport
        transport.set_protocol(protocol)
        transport.abort()
        self._transport = _CLOSED
        self._watch = None

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """See `asyncio.WriteTransport.write`. Writes after close are dropped."""
        watch = self._watch
        if watch is not None:
            data = watch.passed(bytes(data))
            if watch.over:
                self._watch = None
        # uvloop raises after close, and uvicorn reports a disconnect only to the last of several
        # pipelined requests.
        try:
            self._transport.write(data)
        except RuntimeError:
            return

    # The inherited ``writelines`` joins its input and calls ``write``.

    def get_write_buffer_size(self) -> int:
        return self._transport.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._transport.set_write_buffer_limits(high, low)

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self._transport.get_write_buffer_limits()

    def write_eof(self) -> None:
        self._transport.write_eof()

    def can_write_eof(self) -> bool:
        return self._transport.can_write_eof()

    def abort(self) -> None:
        self._transport.abort()

    def is_reading(self) -> bool:
        return self._transport.is_reading()

    def pause_reading(self) -> None:
        self._transport.pause_reading()

    def resume_reading(self) -> None:
        self._transport.resume_reading()

    def is_closing(self) -> bool:
        return self._transport.is_closing()

    def close(self) -> None:
        self._transport.close()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._transport.get_extra_info(name, default)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._transport.set_protocol(protocol)

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._transport.get_protocol()


class _ClosedTransport(asyncio.Transport):
    """A no-op replacement for a released transport."""

    __slots__ = ()

    def write(self, data: bytes | bytearray | memoryview) -> None:
        pass

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return 0, 0

    def write_eof(self) -> None:
        pass

    def can_write_eof(self) -> bool:
        return False

    def abort(self) -> None:
        pass

    def is_reading(self) -> bool:
        return False

    def pause_reading(self) -> None:
        pass

    def resume_reading(self) -> None:
        pass

    def is_closing(self) -> bool:
        return True

    def close(self) -> None:
        pass

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        pass

    def get_protocol(self) -> asyncio.BaseProtocol:
        return asyncio.Protocol()


_CLOSED: Final = _ClosedTransport()
