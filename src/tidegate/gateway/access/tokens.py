"""Verify and sign JWTs."""

from __future__ import annotations

import hashlib
import time
from typing import TYPE_CHECKING, Any, Final

import jwt

from tidegate.errors import AccessDenied
from tidegate.gateway.access.cache import TTLCache
from tidegate.gateway.access.grant import CLAIM, parse_claims

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from tidegate.gateway.access.grant import Grant
    from tidegate.gateway.access.keys import Key, Keys


_MAX_LENGTH: Final = 8192
_CACHE_SIZE: Final = 2048
"""Sized for repeated requests and reconnects, not for every open stream."""

_MALFORMED: Final = "it is not a JSON Web Token"

# `parse_claims` checks these: it uses the injected clock and accepts numeric ids.
_OPTIONS: Final[Any] = {
    "verify_exp": False,
    "verify_nbf": False,
    "verify_iat": False,
    "verify_sub": False,
    "verify_jti": False,
}

_PROBLEMS: Final[tuple[tuple[type[jwt.PyJWTError], str], ...]] = (
    (jwt.InvalidSignatureError, "its signature is wrong"),
    (jwt.InvalidAlgorithmError, "its algorithm does not match the key"),
    (jwt.InvalidAudienceError, "it is for another audience"),
    (jwt.InvalidIssuerError, "it is from another issuer"),
    (jwt.MissingRequiredClaimError, "its aud or iss claim is missing"),
)


class TokenVerifier:
    """Verifies JWTs and caches their grants until they expire.

    Args:
        keys: the verification keys.
        issuer: the required ``iss``; ``None`` accepts any.
        audience: the required ``aud``; ``None`` rejects tokens that have one.
        leeway: tolerated clock skew in seconds.
        subscribe: the patterns that a token without a permissions claim may read.
        clock: returns Unix time.
    """

    def __init__(
        self,
        keys: Keys,
        *,
        issuer: str | None = None,
        audience: str | None = None,
        leeway: float = 0.0,
        subscribe: Sequence[str] = (),
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._keys = keys
        self._expected: dict[str, Any] = {"issuer": issuer, "audience": audience}
        self.leeway = leeway
        self._default_claims = {CLAIM: {"subscribe": subscribe}}
        self._clock = clock
        self._cache: TTLCache[tuple[Grant, str | None]] = TTLCache(_CACHE_SIZE)
        self._changes = 0

    def grant_now(self, token: str) -> Grant | None:
        """Return the token's grant, or ``None`` if its key must be fetched.

        Raises:
            AccessDenied: the token is invalid.
        """
        if self._keys.changes != self._changes:
            # Tokens signed by a withdrawn key must stop working.
            self._changes = self._keys.changes
            self._cache = TTLCache(_CACHE_SIZE)
        digest = _digest_of(token)
        seen = self._cache.get(digest, self._clock())
        if seen is not None:
            # The lookup refreshes stale keys, which is how a withdrawn key is noticed.
            grant, key_id = seen
            return None if self._keys.find_now(key_id) is None else grant
        key_id = self._read_key_id(token)
        keys = self._keys.find_now(key_id)
        return None if keys is None else self._verify(token, digest, key_id, keys)

    async def grant(self, token: str) -> Grant:
        """Return the token's grant, fetching its key with a timeout if needed.

        Raises:
            AccessDenied: the token is invalid or its key is unavailable.
        """
        found = self.grant_now(token)
        if found is not None:
            return found
        key_id = self._read_key_id(token)
        keys = await self._keys.find(key_id)
        return self._verify(token, _digest_of(token), key_id, keys)

    async def aclose(self) -> None:
        """Close the key source."""
        await self._keys.aclose()

    def _read_key_id(self, token: str) -> str | None:
        if len(token) > _MAX_LENGTH:
            raise AccessDenied(
                401,
                "unauthorized",
                f"the token is too long: at most {_MAX_LENGTH} characters are allowed",
            )
        if not self._keys.are_named:
            # Reading the header takes a third of the time that verifying takes.
            return None
        try:
            key_id = jwt.get_unverified_header(token).get("kid")
        except (jwt.PyJWTError, ValueError, TypeError, RecursionError) as error:
            raise _invalid_token(error) from None
        return key_id if isinstance(key_id, str) else None

    def _verify(self, token: str, digest: bytes, key_id: str | None, keys: Sequence[Key]) -> Grant:
        claims = {**self._default_claims, **self._decode_claims(token, keys)}
        # Exclude the signature, which has several valid encodings.
        signed = _digest_of(token.rpartition(".")[0]).hex()
        grant = parse_claims(claims, now=self._clock(), leeway=self.leeway, token_id=signed)
        until = float("inf") if grant.expires is None else grant.expires
        self._cache.put(digest, (grant, key_id), until)
        return grant

    def _decode_claims(self, token: str, keys: Sequence[Key]) -> Mapping[str, Any]:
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
        raise _invalid_token(problem)


def sign(claims: Mapping[str, Any], key: Key) -> str:
    """Create a JWT. The key must be a private key or a shared secret."""
    assert key.signing is not None  # noqa: S101 - the caller has checked
    return jwt.encode(dict(claims), key.signing)


def _invalid_token(problem: Exception) -> AccessDenied:
    # PyJWT's messages may echo client input.
    why = next((text for kind, text in _PROBLEMS if isinstance(problem, kind)), _MALFORMED)
    return AccessDenied(401, "unauthorized", f"the token is not valid: {why}")


def _digest_of(token: str) -> bytes:
    # Smaller than the token, and avoids retaining it.
    return hashlib.sha256(token.encode("utf-8", "surrogatepass")).digest()[:16]
