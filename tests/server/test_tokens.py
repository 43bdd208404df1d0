import pytest

from tidegate.server.guard import COOKIE, TokenCheck


@pytest.fixture
def check():
    return TokenCheck("s3cret")


@pytest.mark.parametrize("header", ["Bearer s3cret", "bearer s3cret", "BEARER   s3cret "])
def test_bearer_token_is_accepted(check, header):
    assert check.is_bearer(header)


@pytest.mark.parametrize(
    "header",
    [
        "",
        "s3cret",
        "Bearer",
        "Bearer ",
        "Bearer s3cre",
        "Bearer s3crett",
        "Basic s3cret",
        "Bearer é",
    ],
)
def test_wrong_bearer_header_is_rejected(check, header):
    assert not check.is_bearer(header)


def test_cookie_is_derived_deterministically(check):
    assert "s3cret" not in check.cookie
    assert check.cookie == TokenCheck("s3cret").cookie
    assert check.cookie != TokenCheck("other").cookie
    assert not check.is_token(check.cookie)


def test_derived_cookie_is_accepted(check):
    assert check.is_cookie(f"a=b; {COOKIE}={check.cookie}; c=d")
    assert check.is_cookie(f"a/b[c]=d;{COOKIE}=old; {COOKIE}={check.cookie}")


@pytest.mark.parametrize(
    "header", ["", "a=b", f"{COOKIE}=", f"{COOKIE}=s3cret", f"{COOKIE}=é", "\x00=;"]
)
def test_wrong_cookie_is_rejected(check, header):
    assert not check.is_cookie(header)


def test_surrogate_token_is_rejected(check):
    assert not check.is_token("\ud800")
