"""Recognizes the cookies that a response only renews."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

_SIGNED: Final = re.compile(r"(.+)\.[\w-]{6}\.[\w-]{27,}")
"""A payload, a timestamp and a signature, as in the session cookie of Starlette."""


def parse_set_cookie(header: str) -> tuple[str, str]:
    """Return the name and the value in a ``Set-Cookie`` header."""
    name, _, value = header.partition(";")[0].partition("=")
    return name.strip(), value.strip().strip('"')


def read_payload(value: str) -> str | None:
    """Return the encoded data of a cookie that itsdangerous has signed with a timestamp."""
    match = _SIGNED.fullmatch(value)
    return match[1] if match else None


def is_renewal(header: str, sent: Mapping[str, str]) -> bool:
    """Return whether a ``Set-Cookie`` header repeats what the request has sent."""
    name, value = parse_set_cookie(header)
    if not (old := sent.get(name)):
        return False
    return (read_payload(value) or value) == (read_payload(old) or old)
