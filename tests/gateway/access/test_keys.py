import pytest
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
)

from tests.gateway.access.support import SECRET, jwk, private_key, private_pem, public_pem
from tidegate.errors import ConfigError
from tidegate.gateway.access.keys import FixedKey, is_pem, parse_jwk, parse_key

KINDS = {
    "RSA": ("RS256", "RS384", "RS512"),
    "SECP256R1": ("ES256",),
    "SECP384R1": ("ES384",),
    "SECP521R1": ("ES512",),
    "Ed25519": ("EdDSA",),
}


@pytest.mark.parametrize(("kind", "algorithms"), KINDS.items())
def test_key_type_determines_algorithms(kind, algorithms):
    key = private_key(kind)
    public, private = parse_key(public_pem(key)), parse_key(f"\n{private_pem(key)}\n")
    assert public.algorithms == private.algorithms == algorithms
    assert public.signing is None
    assert private.signing is not None
    assert public_pem(key) == public_pem(private.signing.prepared)


@pytest.mark.parametrize(
    ("length", "algorithms"),
    [(32, ("HS256",)), (48, ("HS256", "HS384")), (64, ("HS256", "HS384", "HS512"))],
)
def test_secret_length_determines_algorithms(length, algorithms):
    assert parse_key("x" * length).algorithms == algorithms


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("s3cret", "has 6 bytes; a shared secret needs 32"),
        ("-----BEGIN PUBLIC KEY-----\ns3cret\n-----END PUBLIC KEY-----", "in PEM format"),
        ("-----BEGIN PRIVATE KEY-----\ns3cret\n-----END PRIVATE KEY-----", "in PEM format"),
        ("-----BEGIN CERTIFICATE-----\ns3cret", "in PEM format"),
    ],
)
def test_invalid_key_error_hides_the_key(text, problem):
    with pytest.raises(ConfigError, match=problem) as caught:
        parse_key(text)
    assert "s3cret" not in str(caught.value)
    assert caught.value.__cause__ is None


def test_weak_or_unsupported_keys_are_rejected():
    with pytest.raises(ConfigError, match="1024 bits; it needs 2048"):
        parse_key(public_pem(private_key("short RSA")))
    with pytest.raises(ConfigError, match="in PEM format"):
        parse_key(public_pem(private_key("SECP224R1")))
    locked = private_key().private_bytes(
        Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"x")
    )
    with pytest.raises(ConfigError, match="without a passphrase"):
        parse_key(locked.decode())


def test_is_pem_distinguishes_secrets():
    assert is_pem(public_pem(private_key()))
    assert not is_pem(SECRET)


@pytest.mark.parametrize("kind", ["RSA", "SECP256R1", "Ed25519"])
def test_jwk_type_determines_algorithms(kind):
    key = parse_jwk(jwk(private_key(kind), use="sig"))
    assert key.algorithms == KINDS[kind]


def test_jwk_alg_restricts_algorithms():
    assert parse_jwk(jwk(private_key(), alg="RS512")).algorithms == ("RS512",)
    assert parse_jwk(jwk(private_key(), alg="PS256")).algorithms == ("PS256",)


@pytest.mark.parametrize(
    "wrong",
    [
        {"kty": "oct", "k": "c2VjcmV0"},
        {"kty": "RSA"},
        {"kty": "RSA", "n": 5, "e": []},
        {"kty": "EC", "crv": "P-256", "x": "AA", "y": "AA"},
        {"kty": "OKP", "crv": "X25519", "x": "A" * 43},
        {"kty": ["RSA"]},
        {},
    ],
)
def test_unusable_jwk_is_skipped(wrong):
    assert parse_jwk(wrong) is None


def test_encryption_or_weak_jwk_is_skipped():
    assert parse_jwk(jwk(private_key(), use="enc")) is None
    for algorithm in ("HS256", "none", "ES256", 5):
        assert parse_jwk(jwk(private_key(), alg=algorithm)) is None
    assert parse_jwk(jwk(private_key("short RSA"))) is None


def test_secret_that_pyjwt_takes_for_a_key_is_refused():
    assert parse_key("ssh-" + "x" * 40).signing is not None
    with pytest.raises(ConfigError, match="cannot be a shared secret"):
        parse_key("ssh-dss " + "x" * 40)


async def test_fixed_key_matches_any_key_id():
    key = parse_key(SECRET)
    fixed = FixedKey(key)
    assert list(fixed.find_now("any")) == list(await fixed.find(None)) == [key]
    await fixed.aclose()
