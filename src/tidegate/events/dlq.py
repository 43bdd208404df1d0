"""Dead letters: creating them and redacting their errors. No I/O."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final
from uuid import UUID, uuid5

from msgspec.structs import replace

from tidegate.errors import HandlerCrashed
from tidegate.events.model.envelope import DLQ_PREFIX, OWN_HEADERS
from tidegate.events.model.identity import identify

if TYPE_CHECKING:
    from datetime import datetime

    from tidegate.events.model.envelope import Envelope


_NAMESPACE: Final = UUID("0192d5a4-6f3e-7c1b-9a80-5d1e3f2b7c46")
_OURS: Final = frozenset(name for name in OWN_HEADERS if name.startswith("tidegate."))

MAX_ERROR_BYTES: Final = 256
"""The maximum size of a stored error message."""

_MAX_READ: Final = 4096
_HIDDEN: Final = "***"

_NAMES: Final = (
    r"pass(?:word|wd|phrase)?|pwd|secret|token|api[-_ ]?key|access[-_ ]?key|private[-_ ]?key|"
    r"credentials?|session[-_ ]?id|signature|authorization|cookie"
)
_RULES: Final = (
    # https://user:password@host, including passwords that contain @
    (re.compile(r"(://)[^\s/?#\"']{1,512}@"), rf"\1{_HIDDEN}@"),
    # Authorization: Bearer abc, and the scheme alone
    (re.compile(r"(?i)\b(bearer|basic|digest)[ :=]+[^\s\"',;]+"), rf"\1 {_HIDDEN}"),
    # password=abc, "api_key": "abc def", token 'abc'
    (
        re.compile(
            rf"(?i)((?:{_NAMES})[\w-]{{0,32}}[\"']?\s{{0,8}}[:=]\s{{0,8}})"
            r"(?:\"[^\"]*\"?|'[^']*'?|[^\s,;&\"')}\]]+)"
        ),
        rf"\1{_HIDDEN}",
    ),
    # a JSON Web Token
    (re.compile(r"\beyJ[\w-]+\.[\w-]+(?:\.[\w-]*)?"), _HIDDEN),
    # 10.0.0.1:5432
    (re.compile(r"(?<![\w.])\d{1,3}(?:\.\d{1,3}){3}(?::\d{1,5})?(?![\w.]*\d)"), _HIDDEN),
    # [fe80::1%eth0]:5432, 2001:db8::1: a double colon, or eight groups
    (
        re.compile(
            r"(?i)\[?(?<![\w:])(?:(?:[0-9a-f]{1,4}:){1,7}:(?:[0-9a-f]{1,4}(?::[0-9a-f]{1,4}){0,6})?"
            r"|::[0-9a-f]{1,4}(?::[0-9a-f]{1,4}){0,6}|(?:[0-9a-f]{1,4}:){7}[0-9a-f]{1,4})"
            r"(?![\w:])(?:%\w+)?(?:\](?::\d{1,5})?)?"
        ),
        _HIDDEN,
    ),
)


def is_dead_letter(envelope: Envelope) -> bool:
    """Return whether an event is a dead letter. Those are never dead-lettered again."""
    return envelope.type.startswith(DLQ_PREFIX) or "tidegate.dlq" in envelope.headers


def describe_error(error: BaseException) -> str:
    """Return what a handler raised as one short line without credentials."""
    if isinstance(error, HandlerCrashed) and error.__cause__ is not None:
        error = error.__cause__
    return scrub(format_error(error))


def dead_letter(
    envelope: Envelope, error: BaseException, *, attempts: int, group: str | None, now: datetime
) -> Envelope | None:
    """Build the ``tidegate-dlq.TYPE`` event, or return ``None`` if this already is a dead letter.

    Its id derives from the event's identity and the group. ``group`` is ``None`` for a relay or an
    ungrouped subscription. The error message is included with secrets redacted.
    """
    if is_dead_letter(envelope):
        return None
    headers = {name: value for name, value in envelope.headers.items() if name not in _OURS}
    headers["tidegate.dlq"] = "1"
    headers["tidegate.error"] = describe_error(error)
    headers["tidegate.attempts"] = str(attempts)
    headers["tidegate.causation_id"] = envelope.id
    if group is not None:
        headers["tidegate.group"] = group
    return replace(
        envelope,
        id=str(uuid5(_NAMESPACE, f"{identify(envelope)}\n{group or ''}")),
        type=DLQ_PREFIX + envelope.type,
        published_at=now,
        headers=headers,
    )


def format_error(error: BaseException) -> str:
    """Return an exception's class name and, if available, its message."""
    name = type(error).__name__
    try:
        text = str(error)
    except Exception:  # noqa: BLE001 - __str__ can raise anything
        return name
    return f"{name}: {text}" if text else name


def scrub(text: str) -> str:
    """Redact passwords, tokens, keys, URL credentials and IP addresses before storing an error.

    Detection is pattern-based and can miss secrets.

    Returns:
        One line that is valid UTF-8, has no NUL and has at most `MAX_ERROR_BYTES`.
    """
    # Bound the search, but truncate only afterwards: a partial secret would not match.
    text = " ".join(text[:_MAX_READ].replace("\0", " ").split())
    for form, shown in _RULES:
        text = form.sub(shown, text)
    return text.encode("utf-8", "replace")[:MAX_ERROR_BYTES].decode("utf-8", "ignore")
