"""Actionable messages for connection and authentication failures."""

from __future__ import annotations

_NO_CONNECTION = ("ConnectError", "ConnectTimeout")
_GENERIC_401_PREFIX = "this server needs its token"
_TLS_MARKERS = ("SSL", "CERTIFICATE", "TLS")


def explain_unauthorized(token: str | None, message: str = "") -> str:
    """Explain a 401, given the token that was sent and the server's message.

    The server's message is preferred if it explains why this token is invalid.
    """
    if token is None:
        return "the server requires a token (401); pass --token or set TIDEGATE_TOKEN"
    if message and not message.startswith(_GENERIC_401_PREFIX):
        return f"{message} (401)"
    return "the server rejected the token (401); check --token or TIDEGATE_TOKEN"


def explain_unreachable(problem: str, url: str) -> str | None:
    """Explain a client error such as ``ConnectError: …`` if it means that `url` is unreachable.

    Returns ``None`` for other errors, including TLS errors, whose own message is more useful.
    """
    name, _, text = problem.partition(":")
    if name not in _NO_CONNECTION or any(word in text.upper() for word in _TLS_MARKERS):
        return None
    return f"no server at {url}; is tidegate serve running, and is --url right?"
