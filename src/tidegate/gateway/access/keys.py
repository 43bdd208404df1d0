"""JWT verification keys, configured directly or fetched from a JWKS URL.

The key determines the algorithm, never the token. Otherwise a public key could be used as an HMAC
secret to forge tokens.
"""

from __future__ import annotations

import asyncio
import base64
import logging
import re
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Protocol

import jwt
import msgspec
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ec import (
    EllipticCurvePrivateKey,
    EllipticCurvePublicKey,
)
from cryptography.hazmat.primitives.asymmetric.ed448 import Ed448PrivateKey, Ed448PublicKey
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey, RSAPublicKey
from cryptography.hazmat.primitives.serialization import (
    load_der_public_key,
    load_pem_private_key,
    load_pem_public_key,
)
from cryptography.x509 import load_der_x509_certificate

from tidegate._internal.clock import monotonic
from tidegate.config.secrets import looks_like_path, looks_like_url
from tidegate.errors import AccessDenied, ConfigError
from tidegate.gateway.access.fetch import FetchFailed

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from tidegate.gateway.access.fetch import Fetcher


MIN_SECRET: Final = 32
"""The minimum size of a shared secret in bytes, to resist brute force."""

_HMAC: Final = {"HS256": MIN_SECRET, "HS384": 48, "HS512": 64}
"""The minimum secret size per algorithm."""

_KEY_MARKERS: Final = re.compile(
    rb"BEGIN [A-Z0-9 ]*(PUBLIC KEY|CERTIFICATE)|[\"']kty\\?[\"']|<RSAKeyValue>"
    rb"|ssh-(rsa|ed25519)|ecdsa-sha2-"
)
_RSA_BITS: Final = 2048
_RSA: Final = ("RS256", "RS384", "RS512")
_CURVES: Final = {"secp256r1": "ES256", "secp384r1": "ES384", "secp521r1": "ES512"}
_PRIVATE: Final = (RSAPrivateKey, EllipticCurvePrivateKey, Ed25519PrivateKey, Ed448PrivateKey)


@dataclass(frozen=True, slots=True)
class Key:
    """A key and its allowed algorithms.

    Attributes:
        verifying: PyJWT's verification key, which accepts each of the algorithms.
        algorithms: the first is used to sign new tokens.
        signing: PyJWT's signing key, if available.
    """

    verifying: jwt.Key | jwt.PyJWK
    algorithms: tuple[str, ...]
    signing: jwt.Key | None = None


class Keys(Protocol):
    """A source of verification keys.

    Attributes:
        are_named: keys are selected by the token's ``kid``.
        changes: incremented whenever the keys change.
    """

    are_named: bool
    changes: int

    def find_now(self, key_id: str | None) -> Sequence[Key] | None:
        """Return the keys for a ``kid``, or ``None`` if they must be fetched.

        Raises:
            AccessDenied: there is no such key.
        """

    async def find(self, key_id: str | None) -> Sequence[Key]:
        """Return the keys for a ``kid``, fetching them with a timeout if needed.

        Raises:
            AccessDenied: there is no such key, or the source is unavailable.
        """

    async def aclose(self) -> None:
        """Cancel pending work."""


class FixedKey:
    """One key for all tokens, whatever ``kid`` they name.

    Args:
        key: the key.
        alternatives: other forms of it, tried if the signature does not match.
    """

    are_named = False

    def __init__(self, key: Key, *alternatives: Key) -> None:
        self._keys = (key, *alternatives)
        self.changes = 0

    def find_now(self, _: str | None) -> Sequence[Key]:
        """Return all forms of the key."""
        return self._keys

    async def find(self, _: str | None) -> Sequence[Key]:
        """Return all forms of the key."""
        return self._keys

    async def aclose(self) -> None:
        """Do nothing; a fixed key holds no resources."""


def is_pem(text: str) -> bool:
    """Return whether a string is a PEM key rather than a shared secret."""
    return "-----BEGIN " in text


def parse_key_forms(text: str) -> list[Key]:
    """Parse a configured key into the forms that verify tokens. The first one signs.

    A secret read from a file often ends in a line break, which the issuer may or may not strip.
    """
    key = parse_key(text)
    stripped = text.strip()
    if is_pem(text) or stripped == text or len(stripped) < MIN_SECRET:
        return [key]
    return [parse_key(stripped), key]


def parse_key(text: str) -> Key:
    """Parse a public or private PEM key, or a shared secret.

    Raises:
        ConfigError: the key is invalid or too short. The message never quotes it.
    """
    if not is_pem(text):
        _reject_public_text(text)
        secret = text.encode()
        if len(secret) < MIN_SECRET:
            raise ConfigError(
                f"the key has {len(secret)} bytes; a shared secret needs {MIN_SECRET}. Generate "
                "one with: openssl rand -hex 32"
            )
        algorithms = tuple(name for name, least in _HMAC.items() if len(secret) >= least)
        try:
            return _bind_key(secret, algorithms, secret)
        except jwt.InvalidKeyError:
            raise ConfigError(
                "the key looks like an asymmetric key or a certificate, so it cannot be a shared "
                "secret. Convert it to PEM, or generate a secret with: openssl rand -hex 32"
            ) from None
    # Environment files often hold a PEM on one line, with escaped line breaks.
    pem = "\n".join(filter(None, map(str.strip, text.replace("\\n", "\n").splitlines()))).encode()
    # Not chained: these errors may reveal key material.
    try:
        if b"PRIVATE KEY-----" in pem:
            private = load_pem_private_key(pem, password=None)
            return _build_key(private.public_key(), private)
        return _build_key(load_pem_public_key(pem))
    except ConfigError:
        raise
    except ValueError, TypeError, UnsupportedAlgorithm:
        raise ConfigError(
            "the key must be an RSA, EC or Ed25519 key in PEM format without a passphrase"
        ) from None


def _reject_public_text(text: str) -> None:
    """Refuse an HMAC secret that others can know. It is not quoted, in case it is a real one."""
    if looks_like_url(text):
        raise ConfigError(
            "the key looks like a URL. Use access.jwks_url to fetch an issuer's keys."
        )
    if looks_like_path(text):
        raise ConfigError(
            "the key looks like a file path. Use access.jwt_key_file to load a key from a file."
        )
    if _is_public_key(text):
        raise ConfigError(
            "the key is a public key or certificate that is not in PEM format. Put it in "
            "access.jwt_key or access.jwt_key_file as PEM (-----BEGIN PUBLIC KEY-----), "
            "or use access.jwks_url."
        )


def _is_public_key(text: str) -> bool:
    forms = [text.encode()]
    with suppress(ValueError):
        standard = text.replace("\\n", "").replace("-", "+").replace("_", "/")  # either alphabet
        forms.append(base64.b64decode(standard + "=="))
    with suppress(ValueError):
        forms.append(bytes.fromhex(text))
    for form in forms:
        if _KEY_MARKERS.search(form):
            return True
        for load in (load_der_public_key, load_der_x509_certificate):
            with suppress(ValueError, UnsupportedAlgorithm):
                load(form)
                return True
    return False


def parse_jwk(jwk: dict[str, Any]) -> Key | None:
    """Parse a JWK, or return ``None`` if it is not a usable signing key.

    Symmetric keys are ignored: anyone who can read the JWKS could sign with them.
    """
    if jwk.get("kty") not in ("RSA", "EC", "OKP") or jwk.get("use", "sig") != "sig":
        return None
    # Derive the algorithm from the key, then compare it with the declared one.
    named = jwk.get("alg")
    try:
        fields = {name: value for name, value in jwk.items() if name != "alg"}
        # PyJWT infers EdDSA for Ed25519, but not for Ed448.
        made = jwt.PyJWK(fields, "EdDSA" if jwk["kty"] == "OKP" else None).key
        if isinstance(made, _PRIVATE):
            made = made.public_key()
        key = _build_key(made)
    except jwt.PyJWTError, ValueError, TypeError, KeyError, UnsupportedAlgorithm:
        return None
    if named is None:
        return key
    # A declared algorithm excludes all others. The PS family is allowed only if declared.
    fits = named in key.algorithms or (
        isinstance(made, RSAPublicKey) and named in ("PS256", "PS384", "PS512")
    )
    return _bind_key(made, (named,)) if fits else None


def _build_key(public: Any, private: Any = None) -> Key:
    if isinstance(public, RSAPublicKey):
        if public.key_size < _RSA_BITS:
            raise ConfigError(f"the RSA key has {public.key_size} bits; it needs {_RSA_BITS}")
        return _bind_key(public, _RSA, private)
    if isinstance(public, Ed25519PublicKey | Ed448PublicKey):
        return _bind_key(public, ("EdDSA",), private)
    if isinstance(public, EllipticCurvePublicKey) and public.curve.name in _CURVES:
        return _bind_key(public, (_CURVES[public.curve.name],), private)
    raise ValueError("unsupported key type")


def _bind_key(public: Any, algorithms: tuple[str, ...], private: Any = None) -> Key:
    """Convert a secret, or the halves of a ``cryptography`` key, to PyJWT's keys."""
    first = algorithms[0]
    signing = None if private is None else jwt.Key.load(private, first)
    if len(algorithms) == 1:
        return Key(jwt.Key.load(public, first), algorithms, signing)
    # A `jwt.Key` has one algorithm, so trying each would parse a token several times. A JWK that
    # declares no algorithm accepts all those of its key type that `jwt.decode` is given.
    fields = jwt.get_algorithm_by_name(first).to_jwk(public, as_dict=True)
    return Key(jwt.PyJWK(fields), algorithms, signing)


_log = logging.getLogger("tidegate.gateway")

_FRESH_SECONDS: Final = 600.0
_STALE_SECONDS: Final = 86400.0
_PAUSE_SECONDS: Final = 10.0
_FETCH_BURST: Final = 5
_MAX_KEYS: Final = 64


class _Jwks(msgspec.Struct):
    keys: list[dict[str, Any]]


class KeySet:
    """Caches the keys of a JWKS URL by ``kid``.

    An unknown ``kid`` triggers a fetch, so a rotated key works from its first token. A token bucket
    limits fetches to a burst of 5, then one per 10 s, and concurrent lookups share one request.
    Keys are refreshed in the background. While the URL fails, it is retried at most every 10 s and
    cached keys stay valid for a day.
    """

    are_named = True

    def __init__(self, fetcher: Fetcher, *, now: Callable[[], float] = monotonic) -> None:
        self._fetcher = fetcher
        self._now = now
        self._keys: dict[str | None, list[Key]] = {}
        self._fetched = float("-inf")
        # The time at which the token bucket is full again.
        self._bucket_full_at = float("-inf")
        self._task: asyncio.Task[None] | None = None
        self._body = b""
        self._fetch_failed = False
        self.changes = 0

    def find_now(self, key_id: str | None) -> Sequence[Key] | None:
        """See `Keys.find_now`."""
        now = self._now()
        found = self._find(key_id)
        # Each fetch delays `_bucket_full_at` by one pause, so this tests for one token or more.
        may_fetch = now >= self._bucket_full_at - (_FETCH_BURST - 1) * _PAUSE_SECONDS
        if found:
            if now >= self._fetched + 2 * _FRESH_SECONDS and not self._fetch_failed:
                return None  # after an idle period, the key may have been withdrawn long ago
            if may_fetch and now >= self._fetched + _FRESH_SECONDS:
                self._fetch()
            return found
        if may_fetch or self._task is not None:
            return None  # the issuer may have added the key, so `find` waits for a fetch
        raise self._missing(now)

    async def find(self, key_id: str | None) -> Sequence[Key]:
        """See `Keys.find`."""
        found = self.find_now(key_id)
        if found is None:
            # Cancelling one waiter must not cancel the shared fetch.
            await asyncio.shield(self._fetch())
            found = self._find(key_id)
        if not found:
            raise self._missing(self._now())
        return found

    async def aclose(self) -> None:
        """Cancel any fetch and close the connections."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        await self._fetcher.aclose()

    def _find(self, key_id: str | None) -> list[Key]:
        if self._now() >= self._fetched + _STALE_SECONDS:
            return []
        if key_id is not None:
            return self._keys.get(key_id, [])
        return [key for keys in self._keys.values() for key in keys]

    def _missing(self, now: float) -> AccessDenied:
        if self._fetch_failed or now >= self._fetched + _STALE_SECONDS:
            return AccessDenied(
                503, "access_unavailable", "the issuer's keys are unavailable; retry later"
            )
        return AccessDenied(
            401, "unauthorized", "the token was not signed by any of the issuer's keys"
        )

    def _fetch(self) -> asyncio.Task[None]:
        if self._task is None:
            self._bucket_full_at = max(self._bucket_full_at, self._now()) + _PAUSE_SECONDS
            self._task = asyncio.get_running_loop().create_task(self._renew(), name="JWKS")
            self._task.add_done_callback(self._done)
        return self._task

    def _done(self, _: asyncio.Task[None]) -> None:
        self._task = None

    async def _renew(self) -> None:
        try:
            _, body = await self._fetcher.request("GET")
            keys = _parse_jwks(body)
        except FetchFailed as error:
            _log.warning("cannot fetch keys from access.jwks_url: %s", error)
            self._bucket_full_at = self._now() + _FETCH_BURST * _PAUSE_SECONDS
            self._fetch_failed = True
            return
        self._fetch_failed = False
        if body != self._body:
            self._body = body
            self.changes += 1
        self._keys = keys
        self._fetched = self._now()


def _parse_jwks(body: bytes) -> dict[str | None, list[Key]]:
    try:
        document = msgspec.json.decode(body, type=_Jwks)
    except msgspec.DecodeError, RecursionError:
        raise FetchFailed("the response is not a JWKS") from None
    keys: dict[str | None, list[Key]] = {}
    for jwk in document.keys[:_MAX_KEYS]:
        key = parse_jwk(jwk)
        key_id = jwk.get("kid")
        if key is not None and (key_id is None or isinstance(key_id, str)):
            keys.setdefault(key_id, []).append(key)
    if not keys:
        raise FetchFailed("the response has no usable signing key")
    return keys
