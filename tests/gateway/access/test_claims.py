import math

import pytest

from tidegate.errors import AccessDenied
from tidegate.gateway.access.grant import Grant, parse_claims


def test_claims_become_a_grant():
    claims = {
        "sub": "ada",
        "jti": "7",
        "exp": 200,
        "nbf": 100,
        "iss": "of no interest here",
        "tidegate": {
            "subscribe": ["room:*", "user:{sub}"],
            "publish": ["room:1"],
            "presence": ["room:*"],
            "admin": True,
            "tags": {"team": "red"},
        },
    }
    assert parse_claims(claims, now=150, token_id="digest") == Grant(
        user="ada",
        subscribe=("room:*", "user:{sub}"),
        publish=("room:1",),
        presence=("room:*",),
        admin=True,
        tags={"team": "red"},
        expires=200.0,
        token_id="7",
    )


def test_missing_claim_grants_no_permissions():
    assert parse_claims({}, now=0, token_id="digest") == Grant(token_id="digest")
    assert parse_claims({"sub": "", "exp": 1e400}, now=0) == Grant()


def test_leeway_tolerates_clock_skew():
    claims = {"exp": 100, "nbf": 90}
    assert parse_claims(claims, now=85, leeway=5).expires == 105
    assert parse_claims(claims, now=104, leeway=5).expires == 105


@pytest.mark.parametrize(
    ("claims", "code"),
    [
        ({"exp": 100}, "token_expired"),
        ({"exp": math.nan}, "token_expired"),
        ({"exp": -1}, "token_expired"),
        ({"nbf": 101}, "unauthorized"),
        ({"nbf": math.nan}, "unauthorized"),
        ({"exp": "never"}, "unauthorized"),
        ({"exp": True}, "unauthorized"),
        ({"sub": [7]}, "unauthorized"),
        ({"tidegate": None}, "unauthorized"),
        ({"tidegate": []}, "unauthorized"),
        ({"tidegate": {"subscribe": "room:1"}}, "unauthorized"),
        ({"tidegate": {"subscribe": [""]}}, "unauthorized"),
        ({"tidegate": {"subscribe": ["a" * 257]}}, "unauthorized"),
        ({"tidegate": {"subscribe": ["a"] * 1001}}, "unauthorized"),
        ({"tidegate": {"admin": 1}}, "unauthorized"),
        ({"tidegate": {"tags": {"a": 1}}}, "unauthorized"),
        ({"tidegate": {"only_on_mondays": True}}, "unauthorized"),
    ],
)
def test_expired_or_malformed_claims_are_rejected(claims, code):
    with pytest.raises(AccessDenied) as caught:
        parse_claims(claims, now=100)
    assert (caught.value.status, caught.value.code) == (401, code)
