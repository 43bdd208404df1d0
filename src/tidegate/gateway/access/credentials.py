"""Extract credentials from an ASGI scope."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from tidegate.stream.requests import header_of

if TYPE_CHECKING:
    from collections.abc import Mapping


_BEARER = re.compile(r"bearer +([^ ]+) *", re.IGNORECASE | re.ASCII)
_TICKET = re.compile(rb"(?:^|&)ticket=([^&]*)")


def bearer_of(scope: Mapping[str, Any]) -> str | None:
    """Return the token in ``Authorization: Bearer``, if any."""
    header = header_of(scope, b"authorization")
    found = None if header is None else _BEARER.fullmatch(header)
    return None if found is None else found[1]


def ticket_of(scope: Mapping[str, Any]) -> str | None:
    """Return ``?ticket=``. Tickets never need percent-decoding."""
    query: bytes = scope["query_string"]
    found = _TICKET.search(query) if b"ticket=" in query else None
    return None if found is None else found[1].decode("latin-1")


def cookie_of(scope: Mapping[str, Any], name: str) -> str | None:
    """Return the first non-empty cookie with this name."""
    # http.cookies stops parsing at the first invalid name.
    for header, value in scope["headers"]:
        if header == b"cookie":
            for part in value.decode("latin-1").split(";"):
                key, _, text = part.strip().partition("=")
                if key == name and text:
                    given: str = text
                    return given
    return None
