"""The text of an error without what is nobody else's business: it is stored, and travels. Pure."""

from __future__ import annotations

import re
from typing import Final

__all__ = ["MAX_ERROR_BYTES", "scrub", "text_of"]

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


def text_of(error: BaseException) -> str:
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
        One line that is valid UTF-8 and has at most `MAX_ERROR_BYTES`.
    """
    # Bound the search, but truncate only afterwards: a partial secret would not match.
    text = " ".join(text[:_MAX_READ].split())
    for form, shown in _RULES:
        text = form.sub(shown, text)
    return text.encode("utf-8", "replace")[:MAX_ERROR_BYTES].decode("utf-8", "ignore")
