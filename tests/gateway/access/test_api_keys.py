import hashlib

from tidegate.gateway.access.api_keys import ApiKeys

ONE, TWO = "1" * 32, "2" * 32
HASHED = f"sha256:{hashlib.sha256(TWO.encode()).hexdigest()}"


def test_api_key_grants_full_access():
    keys = ApiKeys([ONE, HASHED])
    for key in (ONE, TWO):
        grant = keys.grant_of(key)
        assert grant.admin
        assert grant.allows("publish", "room:1")


def test_unknown_api_key_grants_nothing():
    keys = ApiKeys([ONE, HASHED])
    for text in ("", ONE[:-1], HASHED, HASHED.removeprefix("sha256:"), "é", "\udc80"):
        assert keys.grant_of(text) is None
    assert ApiKeys(()).grant_of("") is None


def test_token_id_is_unique_and_hides_key():
    keys = ApiKeys([ONE, TWO])
    names = {keys.grant_of(key).token_id for key in (ONE, TWO)}
    assert len(names) == 2
    assert names == {ApiKeys([key]).grant_of(key).token_id for key in (ONE, TWO)}
    assert not any(hashlib.sha256(ONE.encode()).hexdigest()[:12] in name for name in names)
