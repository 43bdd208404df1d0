import base64
import hmac
import json
import time

import jwt
import pytest

from tests.gateway.access.support import (
    SECRET,
    private_key,
    private_pem,
    public_pem,
    rights,
    token,
)
from tidegate.errors import AccessDenied
from tidegate.gateway.access.keys import FixedKey, parse_key
from tidegate.gateway.access.tokens import TokenVerifier, sign


def verifier(key=SECRET, **options):
    return TokenVerifier(FixedKey(parse_key(key)), **options)


def refusal(tokens, text):
    with pytest.raises(AccessDenied) as caught:
        tokens.grant_now(text)
    assert caught.value.status == 401
    return caught.value


def part(value):
    return base64.urlsafe_b64encode(json.dumps(value).encode()).rstrip(b"=").decode()


@pytest.mark.parametrize(
    ("kind", "algorithm"),
    [
        ("RSA", "RS256"),
        ("RSA", "RS512"),
        ("SECP256R1", "ES256"),
        ("SECP384R1", "ES384"),
        ("Ed25519", "EdDSA"),
    ],
)
async def test_signed_token_yields_a_grant(kind, algorithm):
    key = private_key(kind)
    tokens = verifier(public_pem(key))
    grant = tokens.grant_now(token(key, algorithm, tidegate=rights("room:*"), jti="7"))
    assert (grant.user, grant.subscribe, grant.token_id) == ("ada", ("room:*",), "7")
    assert grant.expires > time.time()
    assert await tokens.grant(token(key, algorithm)) != grant
    await tokens.aclose()


@pytest.mark.parametrize("algorithm", ["HS256", "HS384", "HS512", "RS256", "RS384", "RS512"])
def test_key_accepts_each_of_its_algorithms(algorithm):
    if algorithm.startswith("HS"):
        configured = signing = "x" * 64
        other = "y" * 64
    else:
        signing = private_key()
        configured = public_pem(signing)
        other = private_key(number=1)
    tokens = verifier(configured)
    assert tokens.grant_now(token(signing, algorithm)).user == "ada"
    assert "its signature is wrong" in refusal(tokens, token(other, algorithm)).error


def test_key_rejects_other_algorithms_of_its_type():
    unlisted = token(private_key(), "PS256")
    assert "its algorithm" in refusal(verifier(public_pem(private_key())), unlisted).error
    assert "its algorithm" in refusal(verifier("x" * 48), token("x" * 64, "HS512")).error


def test_sign_and_verify_round_trip():
    pems = [private_pem(private_key(kind)) for kind in ("RSA", "SECP384R1", "Ed25519")]
    for text in (SECRET, "x" * 64, *pems):
        key = parse_key(text)
        assert TokenVerifier(FixedKey(key)).grant_now(sign({"sub": "bob"}, key)).user == "bob"


def test_verified_token_is_cached_until_expiry():
    now = 1000.0
    tokens = verifier(clock=lambda: now)
    text = token(exp=2000)
    grant = tokens.grant_now(text)
    assert tokens.grant_now(text) is grant
    # Without a name of its own it is known by what names nothing else.
    assert len(grant.token_id) == 32
    now = 2000.0
    assert refusal(tokens, text).code == "token_expired"


def test_public_key_is_rejected_as_hmac_secret():
    """The algorithm confusion attack: HS256 with the public key as the secret."""
    pem = public_pem(private_key())
    for secret in (pem, pem.strip()):
        signed = f"{part({'alg': 'HS256', 'typ': 'JWT'})}.{part({'sub': 'eve'})}"
        digest = hmac.digest(secret.encode(), signed.encode(), "sha256")
        forged = f"{signed}.{base64.urlsafe_b64encode(digest).rstrip(b'=').decode()}"
        assert "its algorithm does not match the key" in refusal(verifier(pem), forged).error


@pytest.mark.parametrize("algorithm", ["none", "None", "", None, "HS256x", ["HS256"]])
@pytest.mark.parametrize("key", [SECRET, "public"])
def test_unsigned_token_is_rejected(key, algorithm):
    tokens = verifier(public_pem(private_key()) if key == "public" else key)
    for signature in ("", "AAAA"):
        text = f"{part({'alg': algorithm, 'typ': 'JWT'})}.{part({'sub': 'eve'})}.{signature}"
        assert refusal(tokens, text).code == "unauthorized"


def test_wrong_signing_key_is_rejected():
    assert (
        "signature" in refusal(verifier(), token("another secret of 32 characters or more")).error
    )
    tokens = verifier(public_pem(private_key()))
    assert "signature" in refusal(tokens, token(private_key(number=1), "RS256")).error


@pytest.mark.parametrize(
    ("claims", "problem"),
    [
        ({}, "aud or iss claim is missing"),
        ({"aud": "live"}, "aud or iss claim is missing"),
        ({"aud": "other", "iss": "me"}, "another audience"),
        ({"aud": ["live", 5], "iss": "me"}, "another audience"),
        ({"aud": "live", "iss": "you"}, "another issuer"),
    ],
)
def test_wrong_audience_or_issuer_is_rejected(claims, problem):
    tokens = verifier(issuer="me", audience="live")
    assert problem in refusal(tokens, token(**claims)).error
    assert tokens.grant_now(token(aud=["x", "live"], iss="me")).user == "ada"


def test_unexpected_audience_is_rejected():
    assert "another audience" in refusal(verifier(), token(aud="live")).error


def test_nbf_and_exp_are_enforced():
    assert refusal(verifier(), token(nbf=time.time() + 60)).code == "unauthorized"
    assert refusal(verifier(), token(exp=int(time.time()) - 1)).code == "token_expired"
    assert verifier(leeway=60).grant_now(token(exp=int(time.time()) - 1))


@pytest.mark.parametrize(
    "text",
    [
        "",
        ".",
        "..",
        "a.b.c",
        "é.é.é",
        "\udc80",
        "x" * 8193,
        f"{part({'alg': 'HS256', 'kid': [5]})}.{part(5)}.AAAA",
        f"{part([])}.{part({})}.",
        f"{base64.urlsafe_b64encode(b'[' * 5000).decode()}.a.a",
    ],
)
def test_malformed_token_error_is_short(text):
    told = refusal(verifier(), text)
    assert told.code == "unauthorized"
    assert len(told.error) < 120


def test_unparsable_claims_are_rejected():
    key = jwt.Key.load(SECRET, "HS256")
    deep = "[" * 3000 + "]" * 3000
    text = jwt.api_jws.PyJWS().encode(f'{{"sub": {deep}}}'.encode(), key)
    assert refusal(verifier(), text).code == "unauthorized"
    huge = jwt.api_jws.PyJWS().encode(b'{"exp": 1' + b"0" * 400 + b"}", key)
    assert refusal(verifier(), huge).code == "unauthorized"


def test_key_withdrawal_invalidates_cached_tokens():
    keys = FixedKey(parse_key(SECRET))
    tokens = TokenVerifier(keys)
    text = token()
    grant = tokens.grant_now(text)
    assert tokens.grant_now(text) is grant
    keys._keys = (parse_key("another secret of 32 characters or more"),)
    keys.changes += 1
    assert refusal(tokens, text).code == "unauthorized"
