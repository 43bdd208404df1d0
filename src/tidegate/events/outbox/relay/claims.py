"""Decides which relay works on which slots of a target or handler. No I/O."""

from __future__ import annotations

import math
from collections import deque
from typing import TYPE_CHECKING, NamedTuple

from tidegate._internal.clock import monotonic

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence


class Holder(NamedTuple):
    """A relay's stored claim."""

    slots: frozenset[int]
    role: str
    destination: str


class Claim:
    """This relay's share of the work for one target or handler.

    Args:
        name: the same in all processes that can do this work.
        exclusive: one relay gets all slots; otherwise they get equal shares.
        is_fallback: take the work only while no other relay offers to do it.
        outbox: the work is on outbox rows, whose slots relays of the first release also lease.

    Attributes:
        slots: the slots in which work may start.
        busy: returns the slots with work in flight. They are not released.
        changed: called after ``slots`` has changed.
        after_crash: set when slots of a relay that crashed are taken over. The user clears it.
        destinations: the recent ids of this process's broker, the current one last.
        other_broker: the id of another broker that gets the events instead; empty if there is none.
        reader: on SQLite, the id of a history file whose processes read the log without a claim.
        contested: a relay with another broker waits for this work, and would take it if released.
        shared: other processes can use this process's broker.
        resigned_until: until this monotonic time, another relay is preferred.
        leaving: no more work will start, so only the busy slots are kept.
    """

    def __init__(
        self, name: str, *, exclusive: bool = False, is_fallback: bool = False, outbox: bool = False
    ) -> None:
        self.name = name
        self.exclusive = exclusive or is_fallback
        self.is_fallback = is_fallback
        self.outbox = outbox
        self.slots: frozenset[int] = frozenset()
        self.busy: Callable[[], Iterable[int]] = tuple
        self.changed: Callable[[], None] = lambda: None
        self.after_crash = False
        self.destinations: deque[str] = deque(maxlen=16)
        self.other_broker = self.reader = ""
        self.contested = False
        self.shared = False
        self.resigned_until = 0.0
        self.leaving = False

    @property
    def destination(self) -> str:
        """The id of this process's broker; empty if unknown."""
        return self.destinations[-1] if self.destinations else ""

    def assign(self, slots: frozenset[int]) -> None:
        """Set `slots`."""
        if slots != self.slots:
            self.slots = slots
            self.changed()

    def is_foreign(self, destination: str) -> bool:
        """Return whether an id is known to be that of another broker."""
        return bool(destination and self.destinations) and destination not in self.destinations

    def plan(
        self, held: frozenset[int], allowed: frozenset[int], others: Sequence[Holder]
    ) -> Holder:
        """Return what to hold, given the other running relays, and update `other_broker`."""
        if self.leaving:
            return Holder(frozenset(), "spare", self.destination)
        if not held and self.is_foreign(self.reader):
            others = [*others, Holder(allowed, "member", self.reader)]
        owners = [holder for holder in others if holder.slots]
        members = [holder for holder in others if holder.role == "member"]
        # Between two owners, the broker stays the one that the remaining members use.
        leaders = [] if held else [holder.destination for holder in owners or members]
        self.other_broker = leaders[0] if leaders and all(map(self.is_foreign, leaders)) else ""
        self.contested = any(self.is_foreign(holder.destination) for holder in others)
        if not self.exclusive:
            free = allowed.difference(held, *(holder.slots for holder in owners))
            share = math.ceil(len(allowed) / (len(members) + 1))
            busy = set(self.busy())  # nobody could work in such a slot until it is idle
            kept = sorted(held & allowed, key=lambda slot: (slot not in busy, slot))
            slots = frozenset((kept + sorted(free))[:share])
        elif owners or self.other_broker or self._defers_to(members):
            slots = frozenset()
        else:
            slots = allowed
        stands_by = self.other_broker and not self._is_successor(others)
        role = "spare" if self.is_fallback else "standby" if stands_by else "member"
        return Holder(slots, role, self.destination)

    def _is_successor(self, others: Sequence[Holder]) -> bool:
        """Return whether to wait as a member, which takes precedence over those on standby.

        Otherwise a rolling change from memory brokers to a shared one would pass the work through
        each old process, and clients would resync every time.
        """
        rivals = [
            holder for holder in others if self.is_foreign(holder.destination) and not holder.slots
        ]
        return self.shared and {holder.role for holder in rivals} - {"spare"} == {"standby"}

    def _defers_to(self, members: Sequence[Holder]) -> bool:
        willing = self.is_fallback or monotonic() < self.resigned_until
        return willing and any(not self.is_foreign(holder.destination) for holder in members)
