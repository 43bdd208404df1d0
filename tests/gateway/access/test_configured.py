import subprocess
import sys

import pytest

from tests.gateway.access.support import SECRET, private_key, private_pem, public_pem, token
from tidegate.config import AccessConfig
from tidegate.errors import AccessDenied, ConfigError, MissingExtra
from tidegate.gateway.access.configured import build_access
from tidegate.gateway.access.grant import Grant

KEY = "k" * 32


def scope(query="", **headers):
    given = [(name.encode(), value.encode()) for name, value in headers.items()]
    return {"method": "GET", "path": "/", "query_string": query.encode(), "headers": given}


def who(access, **headers):
    try:
        return access.grant_now(scope(**headers)).user or "somebody"
    except AccessDenied as denied:
        return denied.status


def test_default_config_grants_nothing():
    assert who(build_access(AccessConfig())) == 401
    assert build_access(AccessConfig(), everyone=True).grant_now(scope()).admin


def test_configured_credentials_are_required():
    access = build_access(AccessConfig(jwt_key=SECRET, api_keys=(KEY,), audience="live"))
    assert who(access) == 401
    assert who(access, authorization=f"Bearer {token(aud='live')}") == "ada"
    assert who(access, authorization=f"Bearer {token()}") == 401
    assert who(access, authorization=f"Bearer {KEY}") == "somebody"
    assert who(access, cookie=f"tidegate_token={token(aud='live')}") == "ada"


def signed_alike(signer, other):
    """Return whether a ticket that `signer` issues is valid for `other`."""
    ticket, _ = signer.make_ticket(Grant(user="ada"), ["a"], 60)
    try:
        return other.grant_now(scope(f"ticket={ticket}")).user == "ada"
    except AccessDenied:
        return False


PRIVATE, PUBLIC = private_pem(private_key()), public_pem(private_key())


@pytest.mark.parametrize(
    ("options", "alike"),
    [
        ({"config": AccessConfig(jwt_key=SECRET)}, True),
        ({"config": AccessConfig(jwt_key=PRIVATE)}, True),
        ({"config": AccessConfig(jwt_key=PUBLIC, ticket_key=KEY)}, True),
        ({"config": AccessConfig(), "secret": "t"}, True),
        ({"config": AccessConfig(), "everyone": True}, True),
        ({"config": AccessConfig()}, False),
        # Of these everybody knows all that there is, or somebody does.
        ({"config": AccessConfig(jwt_key=PUBLIC)}, False),
        ({"config": AccessConfig(api_keys=(KEY,))}, False),
    ],
)
def test_shared_secret_makes_tickets_portable(options, alike):
    assert signed_alike(build_access(**options), build_access(**options)) is alike


def test_a_public_key_signs_no_tickets():
    access = build_access(AccessConfig(jwt_key=PUBLIC))
    assert not signed_alike(build_access(AccessConfig(ticket_key=PUBLIC)), access)


def test_invalid_key_error_names_the_setting():
    with pytest.raises(ConfigError, match=r"access\.jwt_key: the key has 5 bytes"):
        build_access(AccessConfig(jwt_key="short"))
    with pytest.raises(ConfigError, match="not both"):
        build_access(AccessConfig(jwt_key=SECRET, jwks_url="http://h/"))


@pytest.mark.slow
def test_missing_package_raises_missing_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "httpx", None)
    with pytest.raises(MissingExtra, match="httpx"):
        build_access(AccessConfig(webhook="http://h/"))
    code = """
import sys
sys.modules["jwt"] = None  # as if it were not installed
from tidegate.config import AccessConfig
from tidegate.gateway.access.configured import build_access
build_access(AccessConfig())
try:
    build_access(AccessConfig(jwt_key="k" * 32))
except ImportError as error:
    print(type(error).__name__, error.package, error.extra)
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout == "MissingExtra jwt server\n"
