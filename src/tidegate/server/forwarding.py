"""Recognizes a request that a proxy has forwarded. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from tidegate.stream.requests import header_of

if TYPE_CHECKING:
    from starlette.types import Scope


_PREFIXES: Final = (b"forwarded", b"x-forwarded", b"x-original-", b"x-envoy-")
_SUFFIXES: Final = (b"client-ip", b"clientip", b"connecting-ip", b"real-ip")
_NAMES: Final = frozenset({b"via", b"cdn-loop", b"x-scheme"})


def find_proxy_sign(scope: Scope) -> str | None:
    """Describe what shows that a proxy has forwarded the request, or return ``None``.

    The client's address shows nothing: a proxy connects from loopback, and uvicorn replaces that
    address only for a request that still has its ``X-Forwarded-For``.
    """
    for name, _ in scope["headers"]:
        if name in _NAMES or name.startswith(_PREFIXES) or name.endswith(_SUFFIXES):
            return f"the header {name[:80].decode('latin-1')}"
    # A bare `proxy_pass` of nginx adds no such header, but it uses HTTP/1.0 and asks to close the
    # connection. Direct HTTP/1.0 clients omit that request, because closing is their default.
    if scope["http_version"] == "1.0" and header_of(scope, b"connection") == "close":
        return "HTTP/1.0 with Connection: close, as nginx sends"
    return None
