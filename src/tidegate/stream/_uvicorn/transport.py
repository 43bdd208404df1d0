"""A transport that can watch the head of the next response as it is written."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from typing import Any

__all__ = ["HeadWatch", "Unchunker", "WatchedTransport"]

_INTERIM: Final = re.compile(rb"HTTP/1\.1 1\d\d ")
_UNSUITABLE: Final = frozenset({b"content-encoding", b"content-length"})


class HeadWatch:
    """Sees one response's head, and what follows it if that is to be changed.

    Args:
        identity: whether the response must have no transfer coding, because it answers a
            client that knows none: chunked encoding is taken off head and body.
    """

    __slots__ = ("_identity", "_unchunker", "_waiter", "chunked", "over", "suitable")

    def __init__(self, *, identity: bool) -> None:
        self._identity = identity
        self._unchunker: Unchunker | None = None
        self._waiter: asyncio.Future[None] | None = None
        self.suitable: bool | None = None
        """Whether the body's bytes can be written by somebody else; ``None``: no head yet."""
        self.chunked = False
        """Whether what follows the head is written in chunks."""
        self.over = False
        """Whether there is nothing more to see or to change."""

    def passed(self, data: bytes) -> bytes:
        """Take note of what is written, and return what to write instead."""
        if self._unchunker is not None:
            return self._unchunker.feed(data)
        if _INTERIM.match(data):
            return data
        head, blank, rest = data.partition(b"\r\n\r\n")
        status, *lines = head.split(b"\r\n")
        names = [line.partition(b":")[0].strip().lower() for line in lines]
        codings = [
            line for name, line in zip(names, lines, strict=True) if name == b"transfer-encoding"
        ]
        chunked = [line.partition(b":")[2].strip().lower() for line in codings] == [b"chunked"]
        self.suitable = (
            bool(blank)
            and status.startswith(b"HTTP/1.1 200 ")
            and (chunked or not codings)
            and _UNSUITABLE.isdisjoint(names)
        )
        self.chunked = chunked and not self._identity
        if chunked and blank and self._identity:
            self._unchunker = Unchunker()
            kept = (line for line in lines if line is not codings[0])
            data = b"\r\n".join([status, *kept]) + blank + self._unchunker.feed(rest)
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
        """Let whoever waits for the head go on: there may never be one."""
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class Unchunker:
    """Takes chunked encoding off a body, piece by piece, however it is cut. Pure.

    It reads what a server of this process writes: a size that is none is a `ValueError`.
    """

    __slots__ = ("_line", "_missing", "over")

    def __init__(self) -> None:
        self._line = b""
        # Of the chunk in progress, with the line's end behind it.
        self._missing = 0
        self.over = False
        """Whether the last chunk has come; what follows is trailers, and dropped."""

    def feed(self, data: bytes) -> bytes:
        """Return the bytes of the body that came with ``data``."""
        data = self._line + data
        self._line = b""
        at = 0
        body = []
        while at < len(data) and not self.over:
            if self._missing:
                # Its last two are no body, in whichever piece they come.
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
    """An asyncio transport that passes all on to another one, and can be watched.

    It is what the protocol is given as its transport: nothing of the loop's transport or of
    the server is replaced. Unwatched it costs one call more for each.

    Args:
        transport: the loop's.
    """

    __slots__ = ("_transport", "_watch")

    def __init__(self, transport: asyncio.Transport) -> None:
        # Not super().__init__: it would make a dict that nothing reads.
        self._transport = transport
        self._watch: HeadWatch | None = None

    def watch(self, watch: HeadWatch) -> None:
        """Show ``watch`` what is written from now on, until it is over."""
        self._watch = watch

    def unwatch(self) -> None:
        """Show nothing any more; whoever waits for a head goes on."""
        if self._watch is not None:
            self._watch.wake()
            self._watch = None

    def release(self, protocol: asyncio.BaseProtocol) -> None:
        """Have the loop close its descriptor, and be a closed transport from now on.

        What is unsent is lost, and a duplicate of the descriptor keeps the connection.

        Args:
            protocol: what the loop tells that the connection is lost.
        """
        transport = self._transport
        transport.set_protocol(protocol)
        transport.abort()
        self._transport = _CLOSED
        self._watch = None

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """See `asyncio.WriteTransport.write`; what comes behind the end is dropped."""
        watch = self._watch
        if watch is not None:
            data = watch.passed(bytes(data))
            if watch.over:
                self._watch = None
        # uvloop raises behind the end. Of several requests uvicorn notices of the last one alone
        # that its client has gone.
        with suppress(RuntimeError):
            self._transport.write(data)

    # ``writelines`` is the base class's: it joins, and calls ``write``.

    def get_write_buffer_size(self) -> int:
        """See `asyncio.WriteTransport.get_write_buffer_size`."""
        return self._transport.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """See `asyncio.WriteTransport.set_write_buffer_limits`."""
        self._transport.set_write_buffer_limits(high, low)

    def get_write_buffer_limits(self) -> tuple[int, int]:
        """See `asyncio.WriteTransport.get_write_buffer_limits`."""
        return self._transport.get_write_buffer_limits()

    def write_eof(self) -> None:
        """See `asyncio.WriteTransport.write_eof`."""
        self._transport.write_eof()

    def can_write_eof(self) -> bool:
        """See `asyncio.WriteTransport.can_write_eof`."""
        return self._transport.can_write_eof()

    def abort(self) -> None:
        """See `asyncio.WriteTransport.abort`."""
        self._transport.abort()

    def is_reading(self) -> bool:
        """See `asyncio.ReadTransport.is_reading`."""
        return self._transport.is_reading()

    def pause_reading(self) -> None:
        """See `asyncio.ReadTransport.pause_reading`."""
        self._transport.pause_reading()

    def resume_reading(self) -> None:
        """See `asyncio.ReadTransport.resume_reading`."""
        self._transport.resume_reading()

    def is_closing(self) -> bool:
        """See `asyncio.BaseTransport.is_closing`."""
        return self._transport.is_closing()

    def close(self) -> None:
        """See `asyncio.BaseTransport.close`."""
        self._transport.close()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """See `asyncio.BaseTransport.get_extra_info`."""
        return self._transport.get_extra_info(name, default)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """See `asyncio.BaseTransport.set_protocol`."""
        self._transport.set_protocol(protocol)

    def get_protocol(self) -> asyncio.BaseProtocol:
        """See `asyncio.BaseTransport.get_protocol`."""
        return self._transport.get_protocol()


class _ClosedTransport(asyncio.Transport):
    """What is left of a transport that was let go: nothing, and it never complains."""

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
