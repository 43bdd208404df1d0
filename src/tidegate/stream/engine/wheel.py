"""A timing wheel that serves many deadlines from one timer. No I/O.

An entry costs one list reference, compared with 120 bytes in a heap. Entries are never cancelled:
the owner ignores stale ones and reschedules as needed. This is scheme 4 of Varghese and Lauck,
"Hashed and hierarchical timing wheels" (1987), with the buckets in a dict.
"""

from __future__ import annotations

from typing import Final

GRAIN: Final = 1 / 16
"""Resolution in seconds. Entries fire at most this late, and never early."""


class Wheel[T]:
    """Entries bucketed by due time, in seconds on the caller's clock.

    Attributes:
        next_due: when `take` will next return entries, or ``None`` if the wheel is empty.
    """

    __slots__ = ("_buckets", "next_due")

    def __init__(self) -> None:
        self._buckets: dict[int, list[T]] = {}
        self.next_due: float | None = None

    def __len__(self) -> int:
        return sum(map(len, self._buckets.values()))

    def add(self, entry: T, due: float) -> None:
        """Schedule an entry to fire once. The same entry may be added repeatedly."""
        bucket = -int(-due // GRAIN)
        try:
            self._buckets[bucket].append(entry)
        except KeyError:
            self._buckets[bucket] = [entry]
            if self.next_due is None or bucket * GRAIN < self.next_due:
                self.next_due = bucket * GRAIN

    def take(self, now: float) -> list[T]:
        """Remove and return the due entries, earliest first."""
        due = sorted(bucket for bucket in self._buckets if bucket * GRAIN <= now)
        found = [entry for bucket in due for entry in self._buckets.pop(bucket)]
        self.next_due = min(self._buckets) * GRAIN if self._buckets else None
        return found
