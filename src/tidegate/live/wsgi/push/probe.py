"""Checks that a server passes a response's body on at once and unchanged. No I/O."""

from __future__ import annotations

from typing import Final, NamedTuple

from tidegate.live.wsgi.push.servers import CannotPush
from tidegate.stream.engine.framing import framed

PROBE: Final = b": push\n\n"
"""The first piece of the body. Clients ignore a comment, so a poll can follow it.

It also tells the JavaScript client that opening a stream occupies a worker.
"""

HOP_BY_HOP: Final = (b"connection", b"keep-alive")


class Head(NamedTuple):
    """The response head to send, and whether it announces chunks."""

    data: bytes
    chunked: bool


def check_probe(written: bytes, probe: bytes = PROBE) -> Head:
    """Read what the server has written for `probe`, which may be empty, or raise `CannotPush`."""
    if not written:
        raise CannotPush("a middleware or the server buffers the response. Exempt this path")
    # uWSGI repeats the protocol that nginx has reported, which may be HTTP/2.0.
    if not written.startswith(b"HTTP/"):
        raise CannotPush(
            "the server does not write plain HTTP, as with its own TLS or FastCGI. Put it behind "
            "a proxy that speaks HTTP or uwsgi to it"
        )
    head, _, body = written.partition(b"\r\n\r\n")
    status_line, *lines = head.split(b"\r\n")
    fields = {}
    kept = [status_line]
    for line in lines:
        name, _, value = line.lower().partition(b":")
        fields[name] = value.strip()
        if name not in HOP_BY_HOP:
            kept.append(line)
    is_ok = status_line.split()[1:2] == [b"200"]
    if not is_ok or b"content-length" in fields:
        raise CannotPush("a middleware sets the response's status or length. Exempt this path")
    chunked = fields.get(b"transfer-encoding") == b"chunked"
    if probe:
        is_unchanged = body == framed(probe, chunked=chunked)
    else:  # A compressor may write nothing for it, so only the header reveals one.
        is_unchanged = not body and fields.get(b"content-encoding", b"identity") == b"identity"
    if not is_unchanged:
        raise CannotPush(
            "a middleware or the server compresses, rewrites or buffers the response. Exempt "
            "this path"
        )
    return Head(b"\r\n".join([*kept, b"Connection: close", b"", b""]), chunked)
