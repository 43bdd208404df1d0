"""The least a Python server can do for ``POST /v1/publish``: parse, validate, store, respond."""

from __future__ import annotations

import asyncio
import base64
import random
import re
import sys
import time
from collections import defaultdict, deque
from typing import Any

import httptools
import msgspec
import uvloop


class Item(msgspec.Struct, forbid_unknown_fields=True):
    channel: str
    type: str
    data: msgspec.Raw = msgspec.Raw(b"null")


class Result(msgspec.Struct):
    channel: str
    id: str
    epoch: str
    duplicate: bool


RESPONSE = b"HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n%b"
decode = msgspec.json.Decoder(Item | list[Item]).decode
encode = msgspec.json.encode
valid = re.compile(r"[\w.~:@-]{1,200}").fullmatch
history: dict[str, deque[tuple[str, str, str, bytes]]] = defaultdict(lambda: deque(maxlen=1000))


def publish(item: Item) -> Result:
    if not (valid(item.channel) and valid(item.type)):
        raise ValueError(item)
    ring, now = history[item.channel], time.time_ns()
    position = base64.b64encode((now << 32 | random.getrandbits(32)).to_bytes(12)).decode()
    payload = b'"data":%b,"_meta":{"serverTimestamp":%d}' % (item.data, now // 1_000_000)
    ring.append((position, ring[-1][0] if ring else "", item.type, payload))
    return Result(item.channel, position, "0123456789abcdef", False)


class Http(asyncio.Protocol):
    def connection_made(self, transport: Any) -> None:
        self.transport, self.parser, self.body = transport, httptools.HttpRequestParser(self), b""
        self.headers: dict[bytes, bytes] = {}

    def data_received(self, data: bytes) -> None:
        self.parser.feed_data(data)

    def on_header(self, name: bytes, value: bytes) -> None:
        self.headers[name.lower()] = value

    def on_body(self, body: bytes) -> None:
        self.body += body

    def on_message_complete(self) -> None:
        items, self.body, self.headers = decode(self.body or b"[]"), b"", {}
        body = encode(
            {"results": [publish(i) for i in (items if isinstance(items, list) else [items])]}
        )
        self.transport.write(RESPONSE % (len(body), body))


async def main() -> None:
    server = await asyncio.get_running_loop().create_server(Http, "127.0.0.1", int(sys.argv[1]))
    await server.serve_forever()


if __name__ == "__main__":
    uvloop.run(main())
