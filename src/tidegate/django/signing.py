"""Signs channel names for one session."""

from __future__ import annotations

import secrets
from typing import Any, Final
from urllib.parse import quote, unquote

from django.contrib.auth import HASH_SESSION_KEY, SESSION_KEY
from django.contrib.sessions.backends import signed_cookies
from django.core.signing import TimestampSigner

from tidegate.django.conf import read_settings

_VISITOR: Final = "_tidegate_visitor"


class _Signer(TimestampSigner):  # type: ignore[misc]
    def signature(self, value: str, key: str | None = None) -> str:
        # 132 bits, so that the URL for 100 channels fits a proxy's 8 KB limit.
        return str(super().signature(value, key))[:22]


def sign_channel(request: Any, channel: str) -> tuple[str, str]:
    """Return the quoted name and its signature. Both are safe in an HTML comment."""
    quoted = quote(channel, safe=":@")
    return quoted, _build_signer(request, signing=True).sign(quoted)[len(quoted) + 1 :]


def verify_channels(request: Any, signed: list[str]) -> list[str]:
    """Return the channels in ``NAME.SIGNATURE`` strings. Raises Django's ``BadSignature``."""
    signer = _build_signer(request, signing=False)
    max_age = read_lifetime()
    return [unquote(signer.unsign(text, max_age=max_age)) for text in signed]


def read_lifetime() -> float:
    """Return the seconds for which a signature is valid. It outlasts one stream."""
    return 2 * read_settings().max_age


def _build_signer(request: Any, *, signing: bool) -> _Signer:
    return _Signer(sep=".", salt=f"tidegate.django:{_identify_session(request, signing=signing)}")


def _identify_session(request: Any, *, signing: bool) -> str:
    session = getattr(request, "session", None)
    if session is None:
        return ""
    if not hasattr(session, "session_key"):
        # Tests of views often assign a dict. It identifies nobody, so no stream may accept this.
        return secrets.token_hex(8)
    session.accessed = True  # adds Vary: Cookie
    key = session.session_key or ""
    if ":" not in key and not isinstance(session, signed_cookies.SessionStore):
        # A new session gets its key after the render. The page's first refresh signs for that.
        return secrets.token_hex(8) if signing and not key and session.keys() else key
    # A signed cookie is its own key, and changes with the data.
    if SESSION_KEY in session:
        return f"{session[SESSION_KEY]}{session.get(HASH_SESSION_KEY, '')}"
    if signing and session.keys():
        session.setdefault(_VISITOR, secrets.token_hex(16))
    return f"visitor:{session.get(_VISITOR)}" if session.keys() else ""
