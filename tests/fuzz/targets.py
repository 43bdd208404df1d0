"""Fuzz targets for Tidegate's parsers. Each takes bytes and raises if a property does not hold."""

import json
from contextlib import suppress

import httptools
import msgspec

from tidegate.errors import InvalidChannelName, InvalidEvent, SseLimitExceeded, UnknownPayload
from tidegate.events import codec
from tidegate.gateway.http.payloads import parse_publish
from tidegate.gateway.namespaces import Namespaces
from tidegate.gateway.publish.publishing import encode_event
from tidegate.gateway.wire.cursor import (
    CursorWriter,
    epoch_hash,
    make_slot,
    name_hash,
    parse_cursor,
)
from tidegate.gateway.wire.position import make_position
from tidegate.server.fast_path import Call, read_request
from tidegate.sse import Decoder
from tidegate.stream.requests import BODY, BadInput


def decode_chunks(chunks):
    decoder, events = Decoder(max_line_bytes=100, max_event_bytes=200), []
    try:
        for chunk in [*chunks, b""]:
            events += decoder.feed(chunk)
    except SseLimitExceeded:
        return events, "limit exceeded"
    return events, decoder.last_event_id, decoder.retry


def fuzz_sse(data):
    """Chunk boundaries do not change the result. The first byte selects the chunk size."""
    size, stream = 1 + sum(data[:1]), data[1:]
    chunks = [stream[at : at + size] for at in range(0, len(stream), size)]
    assert decode_chunks(chunks) == decode_chunks([stream])


def build_cursor(name, position):
    return CursorWriter([make_slot(name_hash(name), epoch_hash("epoch"), position)]).text()


def fuzz_cursor(data):
    """Parsing never raises, and a written cursor yields its position."""
    text = data.decode("utf-8", "surrogateescape")
    parsed = parse_cursor(text)
    assert parsed is None or len(text) == 7 + 24 * parsed.count
    position = make_position(int.from_bytes(data[:8]) or 1, data[8:12].ljust(4))
    found = parse_cursor(build_cursor(text, position)).find(text)
    assert found == [(epoch_hash("epoch"), position)]


def fuzz_cloudevents(data):
    """An event is either rejected or survives a round trip."""
    try:
        first = codec.decode(data)
    except UnknownPayload:
        return
    assert codec.decode(codec.encode(first, bytes(first.payload))) == first


def fuzz_publish(data):
    """An accepted event is one line of UTF-8 JSON with the data that was sent."""
    with suppress(BadInput, InvalidEvent, InvalidChannelName):
        for item in parse_publish(data):
            for request in encode_event(
                item, Namespaces(), now_ms=1, max_event_bytes=2000, channels=item.channels
            ):
                line = f"{request.channel} {request.type} {request.payload.decode()}"
                assert not {"\r", "\n"} & set(line)
                assert msgspec.json.decode(request.payload)["data"] == item.data
                assert json.loads(request.payload)["data"] == item.data


class ReferenceRequest:
    """Records what httptools, which is uvicorn's parser, finds in the whole input."""

    def __init__(self, data):
        self.headers, self.body, self.begun, self.completed = [], b"", 0, 0
        httptools.HttpRequestParser(self).feed_data(data)

    def on_message_begin(self):
        self.begun += 1

    def on_header(self, name, value):
        self.headers.append((name.lower(), value.rstrip(b" \t")))

    def on_body(self, body):
        self.body += body

    def on_message_complete(self):
        self.completed += 1


def fuzz_request(data):
    """The fast path accepts only what uvicorn would read as the same single request."""
    for method in (b"GET", b"POST"):
        scope = read_request(data, method)
        if scope is not None:
            reference = ReferenceRequest(data)
            assert reference.begun == reference.completed == 1
            assert (scope["headers"], scope[BODY]) == (reference.headers, reference.body)
            check_reuse(data, data)
            check_reuse(data, data.replace(b"2", b"3", 1) + b"x")
    check_reuse(POST % b"Content-Length: 2", data)


def check_reuse(first, second):
    """Reusing the first request's head gives the same result as parsing the second."""
    scope = read_request(first, b"POST") if first.startswith(b"POST") else None
    if scope is not None and Call(None, None, first, scope, []).reuse(second):
        parsed = read_request(second, b"POST")
        assert scope[BODY] == parsed[BODY]
        assert scope["headers"] == [
            header for header in parsed["headers"] if header[0] != b"content-length"
        ]


EVENT = (
    b'{"specversion":"1.0","id":"1","type":"a.b","source":"/s","time":"2026-01-01T00:00:00Z",%b}'
)
POST = b"POST /v1/publish HTTP/1.1\r\nHost: x\r\n%b\r\n\r\n{}"

# Each target with its initial corpus.
TARGETS = {
    "sse": (
        fuzz_sse,
        [b"\0\xef\xbb\xbfid: 1\r\nevent: a\rdata: \xc3\xa9\ndata\nretry: 10\n: comment\n\n"],
    ),
    "cursor": (fuzz_cursor, [build_cursor("a", make_position(1, b"abcd")).encode()]),
    "cloudevents": (
        fuzz_cloudevents,
        [
            EVENT % b'"tidegatepublished":"2026-01-01T00:00:00+01:00","data":{"a":[1]}',
            EVENT % b'"datacontenttype":"application/json","data_base64":"e30=","other":1',
            EVENT % rb'"tidegateheaders":"{\"a\":\"b\"}","partitionkey":"k","traceparent":"0"',
        ],
    ),
    "publish": (
        fuzz_publish,
        [
            b'{"channel":"a:1","type":"t","data":{"a":\r\n[1e3,null,"\\ud83d\\n"]},"version":1.0}',
            b'[{"channels":["a","b"],"type":"t","tags":{"k":"v"},"idempotencyKey":"k"}]',
            '{"channel":"a","type":"t","meta":{"serverTimestamp":1}}'.encode("utf-16"),
            b'{"channel":"a","type":"t","data":%b}' % (b"[" * 900 + b"]" * 900),
        ],
    ),
    "request": (
        fuzz_request,
        [
            b"GET /v1/stream?channel=a HTTP/1.1\r\nHost: x\r\nConnection: keep-alive\r\n\r\n",
            POST % b"Content-Length: 2",
            POST % b"content-length:02 \r\nAuthorization: Bearer key",
            POST % b"Transfer-Encoding: chunked\r\nConnection: upgrade\r\nUpgrade: h2c",
        ],
    ),
}
