"""Parsing of command-line targets (``session/ID`` or a channel) and server URLs."""

from __future__ import annotations

import re
from dataclasses import dataclass
from urllib.parse import urlsplit

_SESSION_PREFIX = "session/"
_SESSION_ID = re.compile(r"[A-Za-z0-9._~-]{1,128}", re.ASCII)
_CHANNEL = re.compile(r"[A-Za-z0-9._~:@|+=-]{1,200}", re.ASCII)
_PREVIEW_CHARS = 80

# Common mistakes for session/ID: a full URL, a leading slash or the plural.
_AS_URL = re.compile(
    r"(https?://[A-Za-z0-9._~:/\[\]-]+?)/session/([^/?#]+)(?:/events)?/?", re.ASCII
)
_ALMOST = re.compile(r"/?sessions?/([^/]+)/?", re.ASCII)


class BadName(ValueError):
    """An invalid target or URL. The message shows the correct form."""


@dataclass(frozen=True, slots=True)
class SessionTarget:
    """A session, written ``session/ID``."""

    session_id: str


@dataclass(frozen=True, slots=True)
class ChannelTarget:
    """A channel of the gateway, written as its bare name."""

    channel: str


Target = SessionTarget | ChannelTarget
"""The session or channel on which a command operates."""


def parse_target(text: str) -> Target:
    """Parse ``session/ID`` or a channel name; raise `BadName` for anything else."""
    if text.startswith(_SESSION_PREFIX):
        session_id = text.removeprefix(_SESSION_PREFIX)
        if not _is_session_id(session_id):
            raise BadName(
                f"{_quote(text)} is not a valid session: the id must be 1 to 128 characters "
                "from A-Z a-z 0-9 . _ ~ -, other than . or .."
            )
        return SessionTarget(session_id)
    if _CHANNEL.fullmatch(text) is None or text in {".", ".."}:
        raise BadName(f"{_quote(text)} {_advice(text)}")
    return ChannelTarget(text)


def parse_base_url(text: str) -> str:
    """Validate a server URL, which may include a mount path, and strip trailing slashes.

    Raises:
        BadName: it is not ``http://`` or ``https://`` with a host, or has a query or a fragment.
    """
    try:
        parts = urlsplit(text)
        port_ok = parts.port is None or parts.port > 0
    except ValueError:
        raise BadName(f"{_quote(text)} is not a valid URL") from None
    if not text.isprintable() or " " in text:
        # `urlsplit` silently ignores most of these, such as a trailing CR from Windows.
        raise BadName(
            f"{_quote(text)} contains spaces or non-printable characters; remove them from the URL"
        )
    if parts.scheme not in {"http", "https"} or not parts.hostname or not port_ok:
        raise BadName(f"{_quote(text)} is not the URL of a server; write http://HOST:PORT")
    if parts.query or parts.fragment:
        raise BadName(f"{_quote(text)} has a query or a fragment; pass only the server's base URL")
    return text.rstrip("/")


def _is_session_id(text: str) -> bool:
    return _SESSION_ID.fullmatch(text) is not None and text not in {".", ".."}


def _advice(text: str) -> str:
    """Explain why a target is invalid and suggest a correction."""
    if re.match(r"https?://", text):
        found = _AS_URL.fullmatch(text)
        if found and _is_session_id(found[2]) and len(found[0]) <= _PREVIEW_CHARS:
            return f"is a URL; write: --url {found[1]} session/{found[2]}"
        return "is a URL; write: --url http://HOST:PORT CHANNEL, or session/ID for a session"
    found = _ALMOST.fullmatch(text)
    if found and _is_session_id(found[1]):
        return f"is not a valid target; did you mean session/{found[1]}?"
    return (
        "is not a valid target; use session/ID, or a channel name of 1 to 200 characters "
        "from A-Z a-z 0-9 . _ ~ : @ | + = -"
    )


def _quote(text: str) -> str:
    """Quote, escape and truncate user input for an error message."""
    quoted = ascii(text)
    return quoted if len(quoted) <= _PREVIEW_CHARS else quoted[: _PREVIEW_CHARS - 3] + "..."
