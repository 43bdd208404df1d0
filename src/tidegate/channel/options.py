"""Validation of channel options."""

from __future__ import annotations

import warnings

MAX_RING_SIZE = 1_000_000
"""Maximum ring size, as a guard against typos."""


def checked_integer(name: str, value: object, low: int) -> int:
    """Return ``value`` if it is an integer of at least ``low``.

    Raises:
        TypeError: the value is a bool or not an integer.
        ValueError: the value is below `low`.
    """
    if not isinstance(value, int) or isinstance(value, bool):
        raise TypeError(f"{name} must be an integer, not {type(value).__name__}")
    if value < low:
        raise ValueError(f"{name} must be at least {low}, not {value}")
    return value


def checked_ring_size(value: object, *, stacklevel: int) -> int:
    """Validate a non-negative integer, and clamp it to `MAX_RING_SIZE` with a warning."""
    size = checked_integer("ring_size", value, 0)
    if size > MAX_RING_SIZE:
        warnings.warn(
            f"ring_size {size} is more than the maximum; {MAX_RING_SIZE} is used",
            stacklevel=stacklevel + 1,
        )
        return MAX_RING_SIZE
    return size
