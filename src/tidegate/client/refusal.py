"""Parsing of server rejections, and escaping of server text for display."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from tidegate.client.control import REFUSING_KINDS
from tidegate.client.events import MalformedFrame, parse_frame

if TYPE_CHECKING:
    from tidegate.client.events import StreamEvent
    from tidegate.sse import ServerSentEvent


MAX_SHOWN: Final = 512
"""Maximum length of displayed server text, in characters."""

_MAX_CODE: Final = 128


def escape_text(text: str, limit: int = MAX_SHOWN) -> str:
    r"""Escape untrusted text for a terminal or log, and truncate it to `limit` with an ellipsis.

    Control characters, line endings and bidirectional marks become escapes such as ``\x1b``.
    """
    escaped = "".join(
        character if character.isprintable() else character.encode("unicode_escape").decode("ascii")
        for character in text[: limit + 1]
    )
    return escaped if len(escaped) <= limit else f"{escaped[: limit - 1]}…"


def refusal(reason: str, body: bytes) -> tuple[str | None, str]:
    """Return the escaped code and message of an error body, ``{"error": …, "code": …}``.

    The code defaults to ``None`` and the message to `reason`.
    """
    try:
        payload = msgspec.json.decode(body)
    except msgspec.MsgspecError, ValueError, RecursionError:
        payload = None
    if not isinstance(payload, dict):
        payload = {}
    code = payload.get("code")
    message = payload.get("error")
    return (
        escape_text(code, _MAX_CODE) if isinstance(code, str) else None,
        escape_text(message if isinstance(message, str) else reason) or "no reason given",
    )


def parse_rejection_frame(frame: ServerSentEvent) -> str | None:
    """Return the escaped reason if a first frame is equivalent to 429 or 503, else ``None``."""
    try:
        event = parse_frame(frame, None)
    except MalformedFrame:
        return None
    if event.type != "stream_error" or not isinstance(event.data, dict):
        return None
    kind = event.data.get("errorKind")
    message = event.data.get("error")
    if not isinstance(kind, str) or kind not in REFUSING_KINDS:
        return None
    return escape_text(f"{kind}: {message}" if isinstance(message, str) else kind)


def parse_denied_channels(event: StreamEvent) -> dict[str, str]:
    """Return the escaped code of each channel that a ``stream_open`` frame denies."""
    if event.type != "stream_open" or event.id is not None:
        return {}
    match event.data:
        case {"denied": dict(denied)}:
            return {
                escape_text(name): escape_text(str(code), _MAX_CODE)
                for name, code in denied.items()
            }
        case _:
            return {}
