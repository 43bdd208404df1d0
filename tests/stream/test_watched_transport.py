import asyncio
import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate.stream._uvicorn.transport import HeadWatch, Unchunker, WatchedTransport

HEAD = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n"
CHUNKED = HEAD + b"transfer-encoding: chunked\r\n\r\n"


class Recorder(asyncio.Transport):
    """Records each call."""

    def __init__(self):
        super().__init__()
        self.calls = []

    def __getattribute__(self, name):
        if name == "calls" or name.startswith("__"):
            return super().__getattribute__(name)

        def call(*args):
            self.calls.append((name, *args))
            return name

        return call


def cut(data, places):
    places = [0, *sorted(place % (len(data) + 1) for place in places), len(data)]
    return [data[start:end] for start, end in itertools.pairwise(places)]


# -- the head ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("head", "suitable", "chunked"),
    [
        (CHUNKED, True, True),
        (HEAD + b"Transfer-Encoding: Chunked\r\n\r\n", True, True),
        (HEAD + b"connection: close\r\n\r\n", True, False),
        (HEAD + b"x-content-length: 3\r\nx: transfer-encoding: gzip\r\n\r\n", True, False),
        (HEAD + b"Content-Encoding: Identity\r\n\r\n", True, False),
        (HEAD + b"content-encoding: identity, gzip\r\n\r\n", False, False),
        (HEAD + b"content-length: 3\r\n\r\n", False, False),
        (HEAD + b"content-encoding: gzip\r\ntransfer-encoding: chunked\r\n\r\n", False, True),
        (HEAD + b"content-encoding: identity\r\ntransfer-encoding: chunked\r\n\r\n", True, True),
        (HEAD + b"transfer-encoding: gzip, chunked\r\n\r\n", False, False),
        (HEAD + b"transfer-encoding: gzip\r\ntransfer-encoding: chunked\r\n\r\n", False, False),
        (CHUNKED.replace(b"200 OK", b"201 Created"), False, True),
        (CHUNKED.replace(b"200 OK", b"503 Service Unavailable"), False, True),
        (b"HTTP/1.1 204 No Content\r\n\r\n", False, False),
        (HEAD, False, False),
        (b"", False, False),
    ],
)
def test_head_determines_whether_body_is_detachable(head, suitable, chunked):
    watch = HeadWatch(identity=False)
    assert watch.suitable is None
    assert watch.passed(head) == head
    assert watch.suitable is suitable
    assert watch.over
    assert not suitable or watch.chunked is chunked


def test_an_interim_response_is_not_the_head():
    watch = HeadWatch(identity=False)
    interim = b"HTTP/1.1 100 Continue\r\n\r\n"
    assert watch.passed(interim) == interim
    assert watch.suitable is None
    assert not watch.over
    watch.passed(CHUNKED)
    assert watch.suitable


@pytest.mark.parametrize("field", [b"content-length: 3", b"connection: close"])
def test_a_body_without_chunks_is_left_alone(field):
    watch = HeadWatch(identity=True)
    head = HEAD + field + b"\r\n\r\n"
    assert watch.passed(head) == head
    assert watch.over


@given(st.binary(max_size=200))
def test_arbitrary_head_passes_unchanged(data):
    watch = HeadWatch(identity=False)
    assert watch.passed(data) == data


# -- chunks --------------------------------------------------------------------------------


@given(
    st.lists(st.binary(min_size=1, max_size=40), max_size=8),
    st.lists(st.integers(0, 1000), max_size=8),
    st.booleans(),
)
def test_dechunking_works_at_any_split(chunks, places, ended):
    encoded = b"".join(b"%x\r\n%b\r\n" % (len(chunk), chunk) for chunk in chunks)
    if ended:
        encoded += b"0\r\n\r\n"
    unchunker = Unchunker()
    assert b"".join(unchunker.feed(piece) for piece in cut(encoded, places)) == b"".join(chunks)
    assert unchunker.over is ended
    if ended:
        assert unchunker.feed(b"trailer: x\r\n\r\n") == b""


def test_chunk_extension_is_dropped():
    assert Unchunker().feed(b"3;x=y\r\nabc\r\n") == b"abc"


def test_invalid_chunk_size_is_rejected():
    with pytest.raises(ValueError, match="invalid literal"):
        Unchunker().feed(b"no\r\n")


# -- the transport -------------------------------------------------------------------------

CALLS = [
    ("write", b"x"),
    ("get_write_buffer_size",),
    ("set_write_buffer_limits", 1, 2),
    ("get_write_buffer_limits",),
    ("write_eof",),
    ("can_write_eof",),
    ("abort",),
    ("is_reading",),
    ("pause_reading",),
    ("resume_reading",),
    ("is_closing",),
    ("close",),
    ("get_extra_info", "x", 3),
    ("set_protocol", asyncio.Protocol()),
    ("get_protocol",),
]


@pytest.mark.parametrize("call", CALLS, ids=lambda call: call[0])
def test_calls_reach_the_wrapped_transport(call):
    name, *args = call
    inner = Recorder()
    answer = getattr(WatchedTransport(inner), name)(*args)
    assert inner.calls == [call]
    assert answer == (name if name.startswith(("get", "is", "can")) else None)


def test_every_transport_method_is_wrapped():
    public = {name for name in dir(asyncio.Transport) if not name.startswith("_")}
    assert {call[0] for call in CALLS} == public - {"writelines"}


def test_lines_are_written_as_one_piece():
    inner = Recorder()
    WatchedTransport(inner).writelines([b"a", b"b"])
    assert inner.calls == [("write", b"ab")]


def test_identity_mode_dechunks_every_write():
    inner = Recorder()
    transport = WatchedTransport(inner)
    transport.watch(HeadWatch(identity=True))
    for data in (CHUNKED, bytearray(b"3\r\nabc\r\n"), memoryview(b"0\r\n\r\n")):
        transport.write(data)
    assert b"".join(data for _, data in inner.calls) == HEAD + b"\r\nabc"


def test_released_transport_acts_closed():
    inner = Recorder()
    transport = WatchedTransport(inner)
    gone = asyncio.Protocol()
    transport.release(gone)
    assert inner.calls == [("set_protocol", gone), ("abort",)]
    for name, *args in CALLS:
        getattr(transport, name)(*args)
    assert len(inner.calls) == 2
    assert transport.is_closing()
    assert not transport.is_reading()
    assert not transport.can_write_eof()
    assert transport.get_write_buffer_size() == 0
    assert transport.get_write_buffer_limits() == (0, 0)
    assert transport.get_extra_info("socket") is None
