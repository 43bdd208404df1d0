"""Finds a request's descriptor. This is all that push uses of each WSGI server."""

from __future__ import annotations

import select
import socket
import sys
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping


class CannotPush(Exception):
    """The request has to poll. The message is the cause, and has no text from the request."""


def check_platform() -> None:
    """Raise `CannotPush` unless this system can push."""
    if sys.platform != "linux" or not hasattr(select, "epoll"):
        raise CannotPush("push needs Linux")


def find_descriptor(environ: Mapping[str, Any]) -> int:
    """Return the descriptor to which the server will write the response, or raise `CannotPush`."""
    if "gunicorn.socket" in environ:
        return _get_plain_descriptor(environ["gunicorn.socket"], environ)
    if "werkzeug.socket" in environ:
        return _get_plain_descriptor(environ["werkzeug.socket"], environ)
    if "uwsgi.version" in environ:
        return _ask_uwsgi()
    raise CannotPush(
        "this server does not offer the request's socket. Use gunicorn, uWSGI or `flask run`"
    )


def _get_plain_descriptor(sock: object, environ: Mapping[str, Any]) -> int:
    if type(sock) is not socket.socket:  # a subclass writes something other than it is given
        raise CannotPush("the server wraps its socket, as for TLS. Let a proxy terminate TLS")
    if not str(environ.get("SERVER_PROTOCOL")).startswith("HTTP/1."):  # other requests share it
        raise CannotPush("the server speaks HTTP/2 itself. Let a proxy do that")
    return sock.fileno()


def _ask_uwsgi() -> int:
    """Only the probe can reveal uWSGI's protocol, because a proxy reports the browser's."""
    try:
        return int(sys.modules["uwsgi"].connection_fd())
    except KeyError, AttributeError, SystemError:  # the last outside of the request's thread
        raise CannotPush("uWSGI does not offer the request's socket to this thread") from None
