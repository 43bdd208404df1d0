"""A small HTTP client. It leaves the CPU to the servers, and can reset or abandon a socket."""

import asyncio
import socket
import struct
from contextlib import suppress

from tests.support.redis_servers import HOST

NETWORK_ERRORS = (OSError, EOFError)


class Connection:
    def __init__(self, reader, writer):
        self._reader = reader
        self._writer = writer
        self._headers = {}  # of the current response

    @classmethod
    async def open(cls, port):
        return cls(*await asyncio.open_connection(HOST, port))

    async def request(self, method, path, headers, body=b""):
        """Send a request, and return the response's status."""
        headers = {"Host": HOST, "Content-Length": len(body), **headers}
        lines = [f"{name}: {value}\r\n" for name, value in headers.items()]
        self._writer.write(f"{method} {path} HTTP/1.1\r\n{''.join(lines)}\r\n".encode() + body)
        head = await self._reader.readuntil(b"\r\n\r\n")
        status_line, *lines = head.decode().lower().strip().split("\r\n")
        self._headers = dict(line.split(": ", 1) for line in lines)
        return int(status_line.split()[1])

    @property
    def is_reusable(self):
        return self._headers.get("connection") != "close"

    async def read_body(self):
        return b"".join([chunk async for chunk in self._read_chunks()])

    async def read_frames(self):
        """Yield the fields of each SSE frame. Tidegate's frames have one line of data."""
        buffer = b""
        async for chunk in self._read_chunks():
            *frames, buffer = (buffer + chunk).split(b"\n\n")
            for frame in frames:
                fields = (line.partition(":") for line in frame.decode().split("\n"))
                yield {name: value.removeprefix(" ") for name, _, value in fields}

    async def _read_chunks(self):
        if "content-length" in self._headers:
            yield await self._reader.readexactly(int(self._headers["content-length"]))
        elif "transfer-encoding" in self._headers:
            while size := int(await self._reader.readuntil(b"\r\n"), 16):
                yield (await self._reader.readexactly(size + 2))[:-2]
            await self._reader.readexactly(2)
        else:
            while chunk := await self._reader.read(65536):
                yield chunk

    def close(self):
        self._writer.close()

    def reset(self):
        with suppress(OSError):  # the peer has closed it
            sock = self._writer.get_extra_info("socket")
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self._writer.transport.abort()

    async def vanish(self, seconds):
        """Stop reading, and reset the socket later. Loopback cannot drop packets."""
        self._writer.transport.pause_reading()
        try:
            await asyncio.sleep(seconds)
        finally:
            self.reset()
