import pytest

from tidegate.gateway.access.grant import Grant
from tidegate.gateway.access.revocation import Revocations


class Clock:
    now = 100.0

    def __call__(self):
        return self.now


def test_revocation_applies_until_it_expires():
    clock = Clock()
    revocations = Revocations(clock=clock)
    ada, bob = Grant(user="ada", token_id="1"), Grant(user="bob", token_id="2")
    assert not revocations.is_revoked(ada)
    revocations.revoke(token_id="1", until=200)
    revocations.revoke(user="bob", until=300)
    assert revocations.is_revoked(ada)
    assert revocations.is_revoked(bob)
    assert not revocations.is_revoked(Grant(user="1", token_id="bob"))
    assert not revocations.is_revoked(Grant())
    clock.now = 200.0
    assert not revocations.is_revoked(ada)
    assert revocations.is_revoked(bob)
    assert len(revocations) == 1


def test_later_revocation_expiry_wins():
    clock = Clock()
    revocations = Revocations(clock=clock)
    revocations.revoke(token_id="1", until=300)
    revocations.revoke(token_id="1", until=200)
    clock.now = 250.0
    assert revocations.is_revoked(Grant(token_id="1"))


def test_full_store_evicts_earliest_expiry():
    clock = Clock()
    revocations = Revocations(2, clock=clock)
    revocations.revoke(token_id="1", until=float("inf"))
    revocations.revoke(token_id="2", until=200)
    revocations.revoke(token_id="3", until=300)
    assert [revocations.is_revoked(Grant(token_id=token_id)) for token_id in "123"] == [
        True,
        False,
        True,
    ]
    clock.now = 300.0
    revocations.revoke(token_id="4", until=400)
    revocations.revoke(token_id="1", until=400)
    assert len(revocations) == 2


@pytest.mark.parametrize("names", [{}, {"token_id": "1", "user": "ada"}])
def test_revoke_requires_token_id_or_user(names):
    with pytest.raises(ValueError, match="either"):
        Revocations().revoke(**names, until=1)


def test_a_lift_covers_only_the_revocations_it_has_seen():
    slow, fast = Clock(), Clock()
    fast.now += 50
    a, b = Revocations(clock=slow), Revocations(clock=fast)
    b.revoke(user="ada", until=900)
    a.merge(b.entries())
    tombstone = a.build_tombstone("user", "ada")
    a.merge([tombstone, *b.entries()])
    assert (a.covers(None, "ada"), len(a)) == (False, 0)
    fast.now += 1
    for node in (a, b):
        node.revoke(user="ada", until=900)
        node.merge([tombstone])
        assert node.covers(None, "ada")
