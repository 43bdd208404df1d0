"""Parses and compares Host and Origin headers. No I/O."""

from __future__ import annotations

from functools import lru_cache, wraps
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

if TYPE_CHECKING:
    from collections.abc import Callable


_PORTS: Final = {"http": 80, "https": 443}
_SHORT: Final = 256


def _cached[T](function: Callable[..., T]) -> Callable[..., T]:
    """Cache a pure function of short strings, since most requests repeat the same values.

    Implausibly long values are not cached.
    """
    cached = lru_cache(maxsize=512)(function)

    @wraps(function)
    def wrapper(*texts: str) -> T:
        return (cached if sum(map(len, texts)) <= _SHORT else function)(*texts)

    return wrapper


@_cached
def is_loopback(host: str) -> bool:
    """Return whether a host name or address always refers to this machine."""
    name = host.lower().rstrip(".")
    if name == "localhost" or name.endswith(".localhost"):
        return True
    try:
        return ip_address(name).is_loopback
    except ValueError:
        return False


@_cached
def host_of(header: str) -> str | None:
    """Return the ``Host`` header without its port and brackets, or ``None`` if it is malformed."""
    try:
        parts = urlsplit(f"//{header}")
        parts.port  # noqa: B018 - raises if the port is invalid
    except ValueError:
        return None
    return parts.hostname if parts.username is None and not parts.path else None


@_cached
def is_origin(text: str) -> bool:
    """Return whether `text` is an origin in browser format, such as ``https://a.example``."""
    try:
        parts = urlsplit(text)
        port = parts.port
    except ValueError:
        return False
    if parts.scheme not in _PORTS or not parts.hostname:
        return False
    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    return text == f"{parts.scheme}://{host}" + ("" if port is None else f":{port}")


@_cached
def same_host(origin: str, host: str) -> bool:
    """Return whether the ``Origin`` and ``Host`` headers name the same host and port."""
    if not is_origin(origin):
        return False
    theirs = urlsplit(origin)
    default = _PORTS[theirs.scheme]
    try:
        ours = urlsplit(f"//{host}")
        port = ours.port or default
    except ValueError:
        return False
    return (theirs.hostname, theirs.port or default) == (ours.hostname, port)
