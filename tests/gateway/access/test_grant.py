import pytest

from tidegate.gateway.access.grant import Grant, matches


@pytest.mark.parametrize(
    ("pattern", "name", "means"),
    [
        ("room:1", "room:1", True),
        ("room:1", "room:2", False),
        ("room:*", "room:1", True),
        ("room:*", "room", False),
        ("room:*", "room:1:typing", False),
        ("room:*:typing", "room:1:typing", True),
        ("*", "news", True),
        ("*", "room:1", False),
        ("**", "room:1:typing", True),
        ("**", "session/a", True),
        ("*", "session/a", False),
        ("session/*", "session/a", True),
        ("session:*", "session/a", False),
        ("user:{sub}", "user:ada", True),
        ("user:{sub}", "user:bob", False),
        ("user-{sub}:*", "user-ada:inbox", True),
        ("ro*:1", "room:1", False),
        ("", "", True),
    ],
)
def test_pattern_matches_wildcard_and_sub(pattern, name, means):
    assert matches(pattern, name, "ada") is means


def test_a_users_name_cannot_reach_into_other_segments():
    assert not matches("user:{sub}", "user:a:admin", "a:admin")
    assert not matches("user:{sub}", "user:*", None)
    assert not matches("user:{sub}", "user:", None)
    assert not matches("user:{sub}", "user:bob", "*")


def test_permissions_are_independent():
    grant = Grant(user="ada", subscribe=("room:*",), publish=("user:{sub}",))
    assert grant.allows("subscribe", "room:1")
    assert not grant.allows("publish", "room:1")
    assert grant.allows("publish", "user:ada")
    assert not grant.allows("presence", "room:1")
    assert grant.denied("subscribe", ["room:1", "a", "user:ada"]) == ["a", "user:ada"]


def test_everything_grant_has_all_permissions():
    grant = Grant.everything(user="root")
    assert grant.admin
    assert grant.user == "root"
    for right in ("subscribe", "publish", "presence"):
        assert grant.allows(right, "session/a")
