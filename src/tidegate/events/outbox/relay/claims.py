"""Decides which relay works on which slots of a target or handler. No I/O."""

from __future__ import annotations

import math
from collections import deque
from typing import TYPE_CHECKING, Final, NamedTuple

from tidegate._internal.clock import monotonic
from tidegate.events.outbox.writer import SLOTS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence


_ALL_SLOTS: Final = frozenset(range(SLOTS))

_BUSY_AFTER: Final = 1.0
"""A worker that has had no free call for this many seconds says so in its claim."""

_PROVEN_FREE: Final = 3.0
"""A busy worker gives up its share once another worker has been a member for this many seconds.

Without this wait, workers would pass a whole backlog back and forth, and idle during each move.
"""

RECOVERING: Final = "recovering"
"""The role of a busy worker whose slots may have a job that has killed a process."""

WORKING_ROLES: Final = ("member", "busy", RECOVERING)


class Holder(NamedTuple):
    """A relay's stored claim."""

    slots: frozenset[int]
    # "member" offers to do the work. "standby" has another broker than the owner. "spare" is a
    # fallback or is leaving. "busy" and `RECOVERING` want no more than their share: they have no
    # free call, or are not `Claim.is_proven`. These values are stored, and the other relays read
    # them to divide the free slots among the members.
    role: str
    destination: str  # the id of its broker; empty if unknown


class Claim:
    """This relay's share of the work for one target or handler.

    Args:
        name: the same in all processes that can do this work.
        exclusive: one relay gets all slots; otherwise they get equal shares.
        is_fallback: take the work only while no other relay offers to do it.

    Attributes:
        slots: the slots in which work may start.
        busy: returns the slots with work in flight. They are not released.
        changed: called after ``slots`` has changed.
        suspects_jobs: returns whether a job in ``slots`` may have caused an earlier crash.
        is_proven: returns whether its calls succeed. A worker whose calls fail at once is always
            free, so only a proven worker gets more than an equal share.
        after_crash: set when slots of a relay that crashed are taken over. The user clears it.
        destinations: the recent ids of this process's broker, the current one last.
        other_broker: the id of another broker that gets the events instead; empty if there is none.
        reader: on SQLite, the id of a history file whose processes read the log without a claim.
        contested: a relay with another broker waits for this work, and would take it if released.
        shared: other processes can use this process's broker.
        resigned_until: until this monotonic time, another relay is preferred.
        leaving: no more work will start, so only the busy slots are kept.
    """

    def __init__(self, name: str, *, exclusive: bool = False, is_fallback: bool = False) -> None:
        self.name = name
        self.exclusive = exclusive or is_fallback
        self.is_fallback = is_fallback
        self.slots: frozenset[int] = frozenset()
        self.busy: Callable[[], Iterable[int]] = tuple
        self.changed: Callable[[], None] = lambda: None
        self.suspects_jobs: Callable[[], bool] = lambda: False
        self.is_proven: Callable[[], bool] = lambda: True
        self.after_crash = False
        self.destinations: deque[str] = deque(maxlen=16)
        self.other_broker = self.reader = ""
        self.contested = False
        self.shared = False
        self.resigned_until = 0.0
        self.leaving = False
        self._full_since = math.inf  # since when no call has been free; see `note_load`
        self._members_since = math.inf  # since when each `plan` has seen another member
        self._workers = 1  # how many the last `plan` saw, including this one
        self._oldest_first: list[int] = []  # `slots`, in the order in which they were gained

    @property
    def destination(self) -> str:
        """The id of this process's broker; empty if unknown."""
        return self.destinations[-1] if self.destinations else ""

    def assign(self, slots: frozenset[int]) -> None:
        """Set `slots`."""
        if slots != self.slots:
            self._oldest_first = self._sort_by_age(slots)
            self.slots = slots
            self.changed()

    def note_load(self, *, has_free_call: bool) -> bool:
        """Follow whether new work could start. Return whether to plan again at once."""
        if not has_free_call:
            self._full_since = min(self._full_since, monotonic())
            return False
        was_busy = self._is_busy()  # it may have given up its slots
        self._full_since = math.inf
        return was_busy

    def drop_extra_slots(self) -> bool:
        """Stop starting work beyond an equal share. Return whether to plan again at once."""
        share = math.ceil(SLOTS / self._workers)
        if len(self.slots) <= share:
            return False
        self.assign(frozenset(self._oldest_first[:share]))
        return True

    def is_foreign(self, destination: str) -> bool:
        """Return whether an id is known to be that of another broker."""
        return bool(destination and self.destinations) and destination not in self.destinations

    def plan(self, held: frozenset[int], others: Sequence[Holder]) -> Holder:
        """Return what to hold, and update `other_broker` and `contested`.

        Args:
            held: the slots of this relay's stored claim.
            others: the claims of the other running relays.
        """
        if self.leaving:
            return Holder(frozenset(), "spare", self.destination)
        if not held and self.is_foreign(self.reader):
            # Processes that read the log have no claim, but they count as the owner.
            others = [*others, Holder(_ALL_SLOTS, "member", self.reader)]
        owners = [holder for holder in others if holder.slots]
        members = [holder for holder in others if holder.role == "member"]
        # Between two owners, the broker stays the one that the remaining members use.
        self.other_broker = "" if held else self._find_other_broker(owners or members)
        self.contested = any(self.is_foreign(holder.destination) for holder in others)

        self._members_since = min(self._members_since, monotonic()) if members else math.inf
        self._workers = len([holder for holder in others if holder.role in WORKING_ROLES]) + 1
        busy_role = RECOVERING if self.suspects_jobs() else "busy"
        if others and self._is_busy():
            return Holder(self._choose_while_busy(held, others), busy_role, self.destination)
        if others and not self.is_proven():
            slots = self._choose_share(held, others, self._workers)
            # The others release slots only to a member, so it is one until it has its share.
            has_share = len(slots) >= max(1, SLOTS // self._workers)
            return Holder(slots, busy_role if has_share else "member", self.destination)

        if not self.exclusive:
            slots = self._choose_share(held, owners, len(members) + 1)
        elif owners or self.other_broker or self._defers_to(members):
            slots = frozenset()
        else:
            slots = _ALL_SLOTS

        if self.is_fallback:
            role = "spare"
        elif self.other_broker and not self._is_successor(others):
            role = "standby"
        else:
            role = "member"
        return Holder(slots, role, self.destination)

    def _is_busy(self) -> bool:
        return monotonic() >= self._full_since + _BUSY_AFTER

    def _choose_while_busy(self, held: frozenset[int], others: Sequence[Holder]) -> frozenset[int]:
        """Return the slots of a worker that has no free call."""
        if monotonic() >= self._members_since + _PROVEN_FREE:
            return held.intersection(self.busy())
        share = self._choose_share(held, others, self._workers)
        if any(holder.role == "member" for holder in others):
            return held & share
        if not self.is_proven():
            return share
        return held | share  # nobody would start a job sooner, but each slot needs an owner

    def _find_other_broker(self, holders: Sequence[Holder]) -> str:
        """Return the first holder's broker if none of them can be using ours; otherwise empty."""
        if holders and all(self.is_foreign(holder.destination) for holder in holders):
            return holders[0].destination
        return ""

    def _choose_share(
        self, held: frozenset[int], owners: Sequence[Holder], relays: int
    ) -> frozenset[int]:
        """Return up to an equal share of the slots: first those already held, then free ones."""
        free = _ALL_SLOTS.difference(held, *(holder.slots for holder in owners))
        share = math.ceil(SLOTS / relays)
        # Nobody could work in a busy slot until it is idle. But a dropped one must not return.
        busy = self.slots.intersection(self.busy())
        preferred = sorted(held & busy) + self._sort_by_age(held - busy) + sorted(free)
        return frozenset(preferred[:share])

    def _sort_by_age(self, slots: frozenset[int]) -> list[int]:
        """Return the longest held slots first, so that the latest gains are released first.

        A failing worker empties its slots. If it got other slots after each restart, it would fail
        the whole backlog, one share at a time.
        """
        known = [slot for slot in self._oldest_first if slot in slots]
        return known + sorted(slots.difference(known))

    def _is_successor(self, others: Sequence[Holder]) -> bool:
        """Return whether to wait as a member, which takes precedence over those on standby.

        Otherwise a rolling change from memory brokers to a shared one would pass the work through
        each old process, and clients would resync every time.
        """
        waiting = [holder for holder in others if not holder.slots]
        roles = {holder.role for holder in waiting if self.is_foreign(holder.destination)}
        return self.shared and "standby" in roles and roles <= {"standby", "spare"}

    def _defers_to(self, members: Sequence[Holder]) -> bool:
        """Return whether to leave the work to a member that may have the same broker."""
        willing = self.is_fallback or monotonic() < self.resigned_until
        return willing and any(not self.is_foreign(holder.destination) for holder in members)
