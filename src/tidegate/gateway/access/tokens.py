"""JSON Web Tokens: verified, and made."""

from __future__ import annotations

import hashlib
import time
from typing import TYPE_CHECKING, Any, Final

import jwt

from tidegate.errors import AccessDenied
from tidegate.gateway.access.claims import grant_of_claims
from tidegate.gateway.access.remembered import Remembered

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from tidegate.gateway.access.grant import Grant
    from tidegate.gateway.access.keys import Key, Keys

__all__ = ["TokenVerifier", "sign"]

_MAX_LENGTH: Final = 8192
_REMEMBERED: Final = 2048
"""Those of clients that make several requests, or come back; not one for each open stream."""

_NOT_ONE: Final = "it is no JSON Web Token"

# `grant_of_claims` checks these: it uses the injected clock and accepts numeric ids.
_OPTIONS: Final[Any] = {
    "verify_exp": False,
    "verify_nbf": False,
    "verify_iat": False,
    "verify_sub": False,
    "verify_jti": False,
}

_PROBLEMS: Final[tuple[tuple[type[jwt.PyJWTError], str], ...]] = (
    (jwt.InvalidSignatureError, "its signature is wrong"),
    (jwt.InvalidAlgorithmError, "its algorithm is not that of the key"),
    (jwt.InvalidAudienceError, "it is for another audience"),
    (jwt.InvalidIssuerError, "it is of another issuer"),
    (jwt.MissingRequiredClaimError, "it does not say for whom it is, or of whom"),
)


class TokenVerifier:
    """Makes grants of tokens; those that it has seen are remembered while they last.

    Args:
        keys: what may have signed them.
        issuer: their ``iss``; ``None``: any.
        audience: their ``aud``; ``None``: they may have none.
        leeway: seconds by which the clocks of those who make them may be wrong.
        clock: the time in seconds since 1970.
    """

    def __init__(
        self,
        keys: Keys,
        *,
        issuer: str | None = None,
        audience: str | None = None,
        leeway: float = 0.0,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._keys = keys
        self._expected: dict[str, Any] = {"issuer": issuer, "audience": audience}
        self.leeway = leeway
        self._clock = clock
        self._seen: Remembered[tuple[Grant, str | None]] = Remembered(_REMEMBERED)
        self._changes = 0

    def grant_now(self, token: str) -> Grant | None:
        """Return what the bearer of a token may do; ``None``: its key has to be waited for.

        Raises:
            AccessDenied: it is not valid; the sentence says why.
        """
        if self._keys.changes != self._changes:
            # What a key has signed that is there no more does not count any more.
            self._changes = self._keys.changes
            self._seen = Remembered(_REMEMBERED)
        digest = _digest_of(token)
        seen = self._seen.get(digest, self._clock())
        if seen is not None:
            # The lookup refreshes stale keys, which is how a withdrawn key is noticed.
            grant, key_id = seen
            return None if self._keys.find_now(key_id) is None else grant
        key_id = self._key_id_of(token)
        keys = self._keys.find_now(key_id)
        return None if keys is None else self._verified(token, digest, key_id, keys)

    async def grant(self, token: str) -> Grant:
        """Return what the bearer of a token may do; bounded in time.

        Raises:
            AccessDenied: it is not valid, or its key cannot be had for now.
        """
        found = self.grant_now(token)
        if found is not None:
            return found
        key_id = self._key_id_of(token)
        keys = await self._keys.find(key_id)
        return self._verified(token, _digest_of(token), key_id, keys)

    async def aclose(self) -> None:
        """Let go of what the keys hold."""
        await self._keys.aclose()

    def _key_id_of(self, token: str) -> str | None:
        if len(token) > _MAX_LENGTH:
            raise AccessDenied(401, "unauthorized", f"a token has at most {_MAX_LENGTH} characters")
        if not self._keys.are_named:
            # Reading the header takes a third of the time that verifying takes.
            return None
        try:
            key_id = jwt.get_unverified_header(token).get("kid")
        except (jwt.PyJWTError, ValueError, TypeError, RecursionError) as error:
            raise _unfit(error) from None
        return key_id if isinstance(key_id, str) else None

    def _verified(
        self, token: str, digest: bytes, key_id: str | None, keys: Sequence[Key]
    ) -> Grant:
        claims = self._claims_of(token, keys)
        # Without the signature, which can be written in several ways.
        signed = _digest_of(token.rpartition(".")[0]).hex()
        grant = grant_of_claims(claims, now=self._clock(), leeway=self.leeway, token_id=signed)
        until = float("inf") if grant.expires is None else grant.expires
        self._seen.put(digest, (grant, key_id), until)
        return grant

    def _claims_of(self, token: str, keys: Sequence[Key]) -> Mapping[str, Any]:
        problem: Exception = jwt.InvalidSignatureError()
        for key in keys:
            try:
                return jwt.decode(
                    token,
                    key.verifying,
                    algorithms=key.algorithms,
                    options=_OPTIONS,
                    **self._expected,
                )
            except jwt.InvalidSignatureError:
                continue
            except (jwt.PyJWTError, ValueError, TypeError, RecursionError) as error:
                problem = error
        raise _unfit(problem)


def sign(claims: Mapping[str, Any], key: Key) -> str:
    """Make a token.

    Args:
        claims: what it says.
        key: one that can sign.
    """
    return jwt.encode(dict(claims), key.signing, algorithm=key.algorithms[0])


def _unfit(problem: Exception) -> AccessDenied:
    # PyJWT's own texts may hold what the client has sent.
    why = next((text for kind, text in _PROBLEMS if isinstance(problem, kind)), _NOT_ONE)
    return AccessDenied(401, "unauthorized", f"the token is not valid here: {why}")


def _digest_of(token: str) -> bytes:
    # Shorter than the token, which need not be kept.
    return hashlib.sha256(token.encode("utf-8", "surrogatepass")).digest()[:16]
