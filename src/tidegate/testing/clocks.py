"""A clock that a test sets."""

from __future__ import annotations


class ManualClock:
    """A ``clock`` argument that returns the writable attribute `now`, in Unix seconds."""

    def __init__(self, now: float) -> None:
        self.now = now

    def __call__(self) -> float:
        """Return seconds since 1970."""
        return self.now

    def advance(self, seconds: float) -> None:
        """Move the clock forward, or backward if ``seconds`` is negative."""
        self.now += seconds
