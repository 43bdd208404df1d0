"""Code shared by the Flask and Django sites. Each runs in a directory with a ``setup.json``."""

import json
import logging
import os
import select
import socket
import time
import zlib
from pathlib import Path

from tidegate.config.namespace import Namespace
from tidegate.gateway import Grant
from tidegate.gateway.streams.limits import StreamLimits

SETUP = json.loads(Path("setup.json").read_text())
OPTIONS = {
    "namespaces": [Namespace(name="room", presence=True)],
    "limits": StreamLimits(per_user=2, per_address=None),
    **SETUP.get("options", {}),
}
if callback := OPTIONS.pop("callback", None):
    OPTIONS[callback] = print
if "history_size" in OPTIONS:
    OPTIONS["namespaces"] = [Namespace(name="room", history_size=OPTIONS.pop("history_size"))]

logging.basicConfig(level="WARNING", format="%(levelname)s %(name)s %(message)s")


def log_in(query, *more):
    """Return the grant that a request's parameters ask for, after its login's cost."""
    time.sleep(float(query.get("cost", 0)))
    return Grant(user=query.get("user"), subscribe=(query.get("room", "room:1"), *more))


def control(gateway, action, arguments):
    """Run one of the tests' commands in the worker."""
    if action == "pid":
        return os.getpid()
    if action == "select":  # fails for a descriptor from 1024 on
        with socket.socket() as sock:
            select.select([sock], [], [], 0)
            return sock.fileno()
    if action == "fork":
        child = os.fork()
        if not child:
            time.sleep(120)  # the test ends it
            os._exit(0)
        return child
    if action == "presence":
        return repr(gateway.sync.presence(**arguments))
    getattr(gateway.sync, action)(**arguments)
    return None


def add_middleware(application):
    """Wrap an application in the WSGI middleware that the parameter ``wsgi`` names."""

    def wrapped(environ, start_response):
        name = environ.get("QUERY_STRING", "").partition("wsgi=")[2].partition("&")[0]
        return MIDDLEWARE.get(name, _call)(application, environ, start_response)

    return wrapped


def _call(application, environ, start_response):
    return application(environ, start_response)


def _forward(application, environ, start_response):
    body = application(environ, start_response)
    try:
        yield from body
    finally:
        body.close()  # before the server's last write


def _buffer(application, environ, start_response):
    return list(_forward(application, environ, start_response))


def _look_ahead(application, environ, start_response):
    previous = b""
    for piece in _forward(application, environ, start_response):
        yield previous
        previous = piece
    yield previous


def _rewrite(application, environ, start_response):
    for piece in _forward(application, environ, start_response):
        yield b": rewritten\n" + piece


def _compress(application, environ, start_response):
    def start(status, headers):
        kept = [
            header
            for header in headers
            if header[0].lower() not in ("content-encoding", "content-length")
        ]
        return start_response(status, [*kept, ("Content-Encoding", "deflate")])

    compressor = zlib.compressobj()
    for piece in _forward(application, environ, start):
        yield compressor.compress(piece) + compressor.flush(zlib.Z_SYNC_FLUSH)
    yield compressor.flush()


def _replace(application, environ, start_response):
    """Start the body, and drop it without closing it."""
    next(iter(application(environ, lambda *_: None)))
    start_response("418 Replaced", [("Content-Length", "8")])
    return [b"replaced"]


MIDDLEWARE = {
    "forward": _forward,
    "buffer": _buffer,
    "look_ahead": _look_ahead,
    "rewrite": _rewrite,
    "compress": _compress,
    "replace": _replace,
}
