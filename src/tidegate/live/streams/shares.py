"""Keeps one client from using all of a server process's streams."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from tidegate.stream.admission import is_withdrawn
from tidegate.stream.descriptors import RESERVE, RefusalWarning, descriptors_left
from tidegate.stream.opening import OpeningRefused

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable

    from tidegate.stream.admission import AdmissionSlot, AdmittedStream


_NEAR_LIMIT: Final = 0.125
"""The free fraction of the process's capacity below which shares apply."""

_MAX_SHARE: Final = 0.25
"""A holder is then refused once it has this fraction of the streams that are still free."""


class StreamShares:
    """Counts streams per holder: a user, or else a set of channels.

    The limit is that of open files. As it nears, the allowed share shrinks with the free capacity.
    That refuses the largest holders first, and the next largest cannot take what they leave. A
    holder without a stream is admitted as long as anything is free.

    Args:
        left: returns the remaining file descriptors, or ``None`` for unlimited.
    """

    def __init__(self, left: Callable[[], int | None] = descriptors_left) -> None:
        self._left = left
        self._held: Counter[Hashable] = Counter()
        self._total = 0
        self._warning = RefusalWarning()

    def check(self, holder: Hashable) -> None:
        """Raise `OpeningRefused` if a holder has its share."""
        if (held := self._held[holder]) and (left := self._left()) is not None:
            free = left - RESERVE
            if free < _NEAR_LIMIT * (self._total + free) and held >= _MAX_SHARE * free:
                self._warning.log()
                raise OpeningRefused(
                    "stream_limit",
                    f"the server is nearly full, and this client has {held} streams already; "
                    "close one or retry later",
                )

    def take(self, holder: Hashable) -> None:
        """Count a new stream, or raise as `check` does."""
        self.check(holder)
        self._held[holder] += 1
        self._total += 1

    def release(self, holder: Hashable) -> None:
        """Undo `take`."""
        self._total -= 1
        self._held[holder] -= 1
        if not self._held[holder]:
            del self._held[holder]


class ShareSlot:
    """An `AdmissionSlot` that takes a holder's share in addition to the gateway's ``slot``."""

    __slots__ = ("_holder", "_shares", "_slot")

    def __init__(self, shares: StreamShares, holder: Hashable, slot: AdmissionSlot) -> None:
        self._shares = shares
        self._holder = holder
        self._slot = slot

    @property
    def is_withdrawn(self) -> bool:
        """See `AdmissionSlot`."""
        return is_withdrawn(self._slot)

    def take(self) -> None:
        """See `AdmissionSlot.take`."""
        self._slot.take()  # first, so that a revoked client is not told to retry
        try:
            self._shares.take(self._holder)
        except OpeningRefused:
            self._slot.ended()
            raise

    def began(self, stream: AdmittedStream) -> None:
        """See `AdmissionSlot.began`."""
        self._slot.began(stream)

    def ended(self) -> None:
        """See `AdmissionSlot.ended`."""
        self._shares.release(self._holder)
        self._slot.ended()
