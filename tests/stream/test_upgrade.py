import itertools

import httptools
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate.stream._uvicorn.limits import RequestParser


class Log:
    """Records a protocol's callbacks, with the pieces of a body joined."""

    def __init__(self, *, takes_offer=False):
        self.takes_offer = takes_offer
        self.headers = []
        self.requests = []
        self.parser = RequestParser(self)

    def on_message_begin(self):
        self.headers = []
        self.requests.append([b"", 0, b"", False])

    def on_url(self, url):
        self.requests[-1][0] += url

    def on_header(self, name, value):
        self.headers.append((name.lower(), value))

    def on_headers_complete(self):
        self.requests[-1][1] += 1

    def on_body(self, body):
        self.requests[-1][2] += body

    def on_message_complete(self):
        if not self.parser.is_early:
            assert not self.requests[-1][3]
            self.requests[-1][3] = True


def post(path, body, *headers, chunked=False):
    framing = "Transfer-Encoding: chunked" if chunked else f"Content-Length: {len(body)}"
    head = "".join(f"{line}\r\n" for line in (f"POST {path} HTTP/1.1", framing, *headers, ""))
    if chunked:
        body = b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)
    return head.encode() + body


OFFER = ("Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c")
SMUGGLED = post("/smuggled", b"{}")


@given(
    st.lists(
        st.tuples(st.sampled_from([SMUGGLED, b"{}", b"\r\n\r\nx"]), st.booleans(), st.booleans()),
        min_size=1,
        max_size=4,
    ),
    st.lists(st.integers(0, 2000), max_size=6),
)
def test_upgrade_offer_is_ignored_at_any_split(requests, places):
    data = b"".join(
        post(f"/{number}", body, *(OFFER if offers else ()), chunked=chunked)
        for number, (body, offers, chunked) in enumerate(requests)
    )
    log = Log()
    cuts = [0, *sorted(place % (len(data) + 1) for place in places), len(data)]
    for start, end in itertools.pairwise(cuts):
        if start < end:
            log.parser.feed_data(data[start:end])
    assert log.requests == [
        [f"/{number}".encode(), 1, body, True] for number, (body, _, _) in enumerate(requests)
    ]


def test_bodyless_request_completes_after_head():
    log = Log()
    log.parser.feed_data(b"GET /a HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: x\r\n\r\n")
    assert log.requests == [[b"/a", 1, b"", True]]


def test_accepted_upgrade_is_reported():
    log = Log(takes_offer=True)
    with pytest.raises(httptools.HttpParserUpgrade):
        log.parser.feed_data(b"GET / HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")


def test_parse_error_after_upgrade_offer_raises():
    log = Log()
    with pytest.raises(httptools.HttpParserError):
        log.parser.feed_data(post("/", b"{}", *OFFER) + b"\x01\x02\r\n")
