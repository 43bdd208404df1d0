"""What a durable handler's worker and the lease inbox agree on."""

from __future__ import annotations

from tidegate.events.transports.base import Receipt


class JobReceipt(Receipt):
    """Lets the inbox store a job's completion together with the next job's claim.

    No job is claimed ahead. So a call starts only once all earlier completions are stored.
    """

    __slots__ = ()

    def __init__(self) -> None:
        self.upcoming = tuple
        self.recorded = None
