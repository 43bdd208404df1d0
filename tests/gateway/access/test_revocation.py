import math
import random
import sys

import pytest

from tidegate.errors import RevocationLimitExceeded
from tidegate.gateway.access.grant import Grant
from tidegate.gateway.access.revocation import Revocations
from tidegate.gateway.cluster import Revocation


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


def test_a_full_list_refuses_a_new_revocation_until_another_lapses():
    clock = Clock()
    revocations = Revocations(2, clock=clock)
    revocations.revoke(user="ada", until=300)
    revocations.revoke(user="bob", until=200)
    with pytest.raises(RevocationLimitExceeded):
        revocations.revoke(user="eve", until=math.inf)
    revocations.revoke(user="ada", until=math.inf)
    revocations.revoke(user="lapsed", until=50)
    assert {entry.name for entry in revocations.entries()} == {"ada", "bob"}
    clock.now = 200.0
    revocations.revoke(user="eve", until=400)
    assert {entry.name for entry in revocations.entries()} == {"ada", "eve"}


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


def test_a_lift_makes_room():
    revocations = Revocations(1)
    revocations.revoke(user="ada", until=math.inf)
    assert revocations.add(revocations.build_tombstone("user", "ada"))
    revocations.revoke(user="bob", until=math.inf)
    assert [entry.name for entry in revocations.entries()] == ["bob"]


@pytest.mark.parametrize("seed", range(3))
def test_a_merge_drops_only_lifted_entries(seed):
    rng, clock = random.Random(seed), Clock()
    revocations, model = Revocations(8, clock=clock), {}
    for number in range(1, 1000):
        clock.now += rng.choice([0, 0, 1])
        until = rng.choice([math.inf, 5000, clock.now + rng.randint(1, 9), clock.now + 99])
        name = str(rng.randrange(14))
        entry = Revocation("user", name, until, number, rng.choice([0, 0, number + 1]))
        revocations.merge([entry])
        model = {name: known for name, known in model.items() if known.until > clock.now}
        model[name] = entry.merge(model.get(name, entry))
        lifted = [known for known in model.values() if known.lifted]
        lifted.sort(key=lambda known: (known.until, known.revoked_at))
        for known in lifted[: max(len(model) - 8, 0)]:
            del model[known.name]
        if number % 5 == 0:
            assert set(revocations.entries()) == set(model.values())


def test_a_revocation_does_not_visit_a_full_list():
    revocations, steps = Revocations(5000), []
    revocations.merge(Revocation("token", str(number), math.inf) for number in range(5000))

    def trace(*_):
        steps.append(None)
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        with pytest.raises(RevocationLimitExceeded):
            revocations.revoke(user="ada", until=math.inf)
    finally:
        sys.settrace(previous)
    assert len(steps) < 2500


def test_repeated_revocations_are_not_retained():
    revocations = Revocations()
    for number in range(100):
        revocations.merge([Revocation("user", "ada", math.inf, number)])
    assert len(revocations._in_force) <= 2
