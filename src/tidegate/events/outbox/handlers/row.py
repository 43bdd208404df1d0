"""A job as a worker has read it, with its outcome so far."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

import msgspec

if TYPE_CHECKING:
    from datetime import datetime

    from tidegate.events.transports.base import Frame


class Job(msgspec.Struct):
    """An event for one subscription, while a worker holds it.

    Attributes:
        id: its place in the queue; the same for all subscriptions that get the event.
        crashes: how many consecutive calls are known to have started and never ended.
        event: the encoded event, if it is small enough to come with the scan.
        due_at: the time of its retry, if it was read as a failed job.
        state: a ``returned`` job stays in the table as it was read.
        delay: the seconds until a ``failed`` job is due.
        notice: tells subscribers of ``tidegate-dlq.TYPE`` about a ``dead`` job.
    """

    id: int
    slot: int
    key: bytes | None
    size: int
    attempts: int
    crashes: int
    event: bytes | None
    due_at: datetime | None
    state: Literal["queued", "running", "returned", "done", "failed", "dead"] = "queued"
    delay: float = 0.0
    error: str = ""
    notice: Frame | None = None

    @property
    def is_retry(self) -> bool:
        """Whether it was read as a failed job. The later jobs of its key may wait in the table."""
        return self.due_at is not None
