"""Signs channel names for one session, or else for one user."""

from __future__ import annotations

import secrets
from contextlib import suppress
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote

from django.contrib.auth import HASH_SESSION_KEY, SESSION_KEY
from django.contrib.sessions.backends import signed_cookies
from django.core.exceptions import SynchronousOnlyOperation
from django.core.signing import BadSignature, TimestampSigner, b62_decode

from tidegate.django.conf import read_settings

_VISITOR: Final = "_tidegate_visitor"


class _Signer(TimestampSigner):  # type: ignore[misc]
    def signature(self, value: str, key: str | None = None) -> str:
        # 132 bits, so that the URL for 100 channels fits a proxy's 8 KB limit.
        return str(super().signature(value, key))[:22]


class SignedChannel(NamedTuple):
    """A channel's name, and the Unix time at which its signature expires."""

    name: str
    expires: float


def sign_channel(request: Any, channel: str) -> tuple[str, str]:
    """Return the quoted name and its signature. Both are safe in an HTML comment."""
    quoted = quote(channel, safe=":@")
    holder = _identify_session(request, signing=True) or _identify_user(request)
    return quoted, _build_signer(holder).sign(quoted)[len(quoted) + 1 :]


def verify_channels(request: Any, signed: list[str]) -> list[SignedChannel]:
    """Return the channels in ``NAME.SIGNATURE`` strings. Raises Django's ``BadSignature``."""
    session = _identify_session(request, signing=False)
    if not session and (user := _identify_user(request)):
        with suppress(BadSignature):  # the page may be an anonymous one
            return _verify(_build_signer(user), signed)
    return _verify(_build_signer(session), signed)


def read_lifetime() -> float:
    """Return the seconds for which a signature is valid. It outlasts one stream."""
    return 2 * read_settings().max_age


def _build_signer(holder: str) -> _Signer:
    return _Signer(sep=".", salt=f"tidegate.django:{holder}")


def _verify(signer: _Signer, signed: list[str]) -> list[SignedChannel]:
    lifetime = read_lifetime()
    channels = []
    for text in signed:
        name = unquote(signer.unsign(text, max_age=lifetime))
        _, signed_at, _ = text.rsplit(".", 2)
        channels.append(SignedChannel(name, b62_decode(signed_at) + lifetime))
    return channels


def _identify_user(request: Any) -> str:
    """Name a user whom middleware has logged in without a session, as from a token's cookie."""
    view = getattr(getattr(request, "resolver_match", None), "func", None)
    is_api = hasattr(view, "cls") or getattr(view, "__module__", "").startswith("ninja")
    if is_api and hasattr(request, "auth"):
        return ""  # an API framework logs the user in per view, and the stream's view has no login
    try:
        key = getattr(getattr(request, "user", None), "pk", None)
    except SynchronousOnlyOperation:
        return ""  # an async view has not loaded the user, so its page cannot depend on the user
    return "" if key is None else f"user:{key}"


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
