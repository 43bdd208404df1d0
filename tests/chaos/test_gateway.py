"""Under store and message faults, a client receives each event once and in order, or a resync.

A failing seed is run again with ``TIDEGATE_CHAOS_SEEDS=7 pytest tests/chaos``; more of them with
``TIDEGATE_CHAOS_SEEDS=100-200``.
"""

import os
import random

import pytest

from tests.chaos.gateway_chaos import KEPT, Chaos, bad_relay
from tidegate.gateway.node import ring
from tidegate.gateway.subscription.follower import ChannelFollower
from tidegate.gateway.wire.continuity import Chain


def seeds(default):
    """Return a range of seeds, all but the first marked `long`."""
    first, _, last = os.environ.get("TIDEGATE_CHAOS_SEEDS", default).partition("-")
    rest = range(int(first) + 1, int(last or first) + 1)
    return [int(first), *(pytest.param(seed, marks=pytest.mark.long) for seed in rest)]


pytestmark = pytest.mark.timeout(120)


@pytest.mark.parametrize("seed", seeds("0-19"))
def test_no_silent_gap_under_faults(seed):
    outcome = Chaos(seed).run()
    assert not outcome.problems, str(outcome)
    assert outcome.publishes >= 2000
    # A day without one of them would prove nothing.
    happened = outcome.faults
    assert all(happened[kind] for kind in ("trimmed", "tails_lost", "lost", "refused")), happened
    assert outcome.resyncs


@pytest.mark.parametrize("seed", seeds("20-24"))
def test_no_silent_gap_with_small_rings(seed, monkeypatch):
    """With a ring of a few events, a client's missed events all come from the history."""
    monkeypatch.setattr(ring, "RING_EVENTS", 4)
    outcome = Chaos(seed).run()
    assert not outcome.problems, str(outcome)


@pytest.mark.parametrize("seed", seeds("0-5"))
def test_lost_late_duplicate_and_reordered_messages_are_repaired_without_a_resync(seed):
    outcome = Chaos(seed, faults=bad_relay(), names=KEPT).run()
    assert not outcome.problems, str(outcome)
    assert outcome.resyncs == {}, str(outcome)
    assert outcome.healed > 100, str(outcome)


@pytest.mark.long
def test_same_seed_reproduces_the_run():
    first, again, other = Chaos(7).run(), Chaos(7).run(), Chaos(8).run()
    assert first.digest == again.digest
    assert first == again
    assert first.digest != other.digest


# -- faults in the gateway itself are caught -----------------------------------------------------


DETECTION_SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in (1, 2))]


def caught(seed, **options):
    return Chaos(seed, settle_seconds=0.0, **options).run().problems


@pytest.mark.parametrize("seed", DETECTION_SEEDS)
def test_positions_without_a_random_part_are_caught(seed):
    rng = random.Random(seed)
    problems = caught(
        seed, random_bytes=lambda many: bytes(many) if many == 4 else rng.randbytes(many)
    )
    # The chain alone is deceived: only who knows what truly happened sees it.
    assert any("a silent gap" in problem for problem in problems)
    assert not any("as the one before it" in problem for problem in problems)


@pytest.mark.parametrize("seed", DETECTION_SEEDS)
def test_a_ring_that_is_kept_after_a_resync_is_caught(seed, monkeypatch):
    reset, drop_oldest = Chain.reset, Chain._drop_oldest

    def keep(self, head):
        if not self.epoch:
            reset(self, head)
        self.epoch, self.head = head.epoch, head.position

    def drop(self):
        """The defect lets an event into the ring twice, which must not end the run early."""
        self._index.setdefault(self._items[self._start].position, 0)
        drop_oldest(self)

    monkeypatch.setattr(Chain, "reset", keep)
    monkeypatch.setattr(Chain, "_drop_oldest", drop)
    assert any("a silent gap" in problem for problem in caught(seed))


@pytest.mark.parametrize("seed", DETECTION_SEEDS)
def test_an_unchecked_join_is_caught(seed, monkeypatch):
    monkeypatch.setattr(ChannelFollower, "_next", ChannelFollower._go_live)
    assert any("a silent gap" in problem for problem in caught(seed))


@pytest.mark.parametrize("seed", DETECTION_SEEDS)
def test_dropping_unlinked_messages_is_caught(seed, monkeypatch):
    """Dropping what sorts before the head, as if it were old, hides a lost tail."""
    offer = Chain.offer

    def believe(self, item):
        if item.epoch == self.epoch and item.prev != self.head and item.position > self.head:
            item.prev = self.head
        return offer(self, item)

    monkeypatch.setattr(Chain, "offer", believe)
    assert any("a silent gap" in problem for problem in caught(seed))
