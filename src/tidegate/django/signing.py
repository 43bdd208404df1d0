"""Signs channel names for one session."""

from __future__ import annotations

from typing import Any
from urllib.parse import quote, unquote

from django.core.signing import TimestampSigner

from tidegate.django.conf import read_settings


class _Signer(TimestampSigner):  # type: ignore[misc]
    def signature(self, value: str, key: str | None = None) -> str:
        # 132 bits, so that the URL for 100 channels fits a proxy's 8 KB limit.
        return str(super().signature(value, key))[:22]


def sign_channel(request: Any, channel: str) -> tuple[str, str]:
    """Return the quoted name and its signature. Both are safe in an HTML comment."""
    quoted = quote(channel, safe=":@")
    return quoted, _build_signer(request).sign(quoted)[len(quoted) + 1 :]


def verify_channels(request: Any, signed: list[str]) -> list[str]:
    """Return the channels in ``NAME.SIGNATURE`` strings. Raises Django's ``BadSignature``."""
    signer = _build_signer(request)
    max_age = read_lifetime()
    return [unquote(signer.unsign(one, max_age=max_age)) for one in signed]


def read_lifetime() -> float:
    """Return the seconds for which a signature is valid. It outlasts one stream."""
    return 2 * read_settings().max_age


def _build_signer(request: Any) -> _Signer:
    return _Signer(sep=".", salt=f"tidegate.django:{_identify_session(request)}")


def _identify_session(request: Any) -> str:
    session = getattr(request, "session", None)
    if session is None:
        return ""
    session.accessed = True  # adds Vary: Cookie
    key = session.session_key or ""
    if ":" in key:
        # A signed cookie is its own key, and changes with the data. Use the login instead.
        return f"{session.get('_auth_user_id', '')}{session.get('_auth_user_hash', '')}"
    return key
