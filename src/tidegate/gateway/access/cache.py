"""A bounded cache with per-entry expiry."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Hashable


class TTLCache[T]:
    """Holds up to ``size`` entries and evicts the oldest first."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._values: dict[Hashable, tuple[T, float]] = {}

    def __len__(self) -> int:
        return len(self._values)

    def get(self, key: Hashable, now: float) -> T | None:
        """Return the value unless it is missing or expired."""
        found = self._values.get(key)
        if found is None:
            return None
        value, until = found
        if until > now:
            return value
        del self._values[key]
        return None

    def put(self, key: Hashable, value: T, until: float) -> None:
        """Store a value. ``until`` uses the same clock as ``now`` in `get`."""
        self._values.pop(key, None)
        if len(self._values) >= self._size:
            del self._values[next(iter(self._values))]
        self._values[key] = value, until
