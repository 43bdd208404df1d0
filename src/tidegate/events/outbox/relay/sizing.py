"""How many rows a lane reads for its next batch.

Without ``batch_size``, a batch has up to `BASE_ROWS` rows. For a target that takes large batches,
each full and successful one sets the size of the next, up to `MAX_APPEND_ROWS`. A failure ends the
growth, and an outage halves the size.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from tidegate.events.outbox.relay.store import MAX_BATCH_BYTES

if TYPE_CHECKING:
    from tidegate.events.outbox.row import Row


BASE_ROWS: Final = 100
MAX_APPEND_ROWS: Final = 1000
"""The largest batch for a `RelayTarget`."""

MAX_JOB_ROWS: Final = 500
"""The largest batch for durable handlers on PostgreSQL."""

_GROWN_SECONDS: Final = 0.5
_GROWN_BYTES: Final = 2 * 1024 * 1024


class BatchSizer:
    """One lane's row limits.

    Attributes:
        base_rows: the size of a batch that has neither grown nor shrunk.
        max_rows: the size that growth cannot exceed.
        pending_limit: for pending rows, without growth.
        retry_limit: for retries. It is separate, so a failing shard shrinks only its own batches.
    """

    def __init__(self, batch_size: int | None, max_rows: int, publish_timeout: float) -> None:
        self.base_rows = min(batch_size or BASE_ROWS, max_rows)
        self.max_rows = max_rows
        self.pending_limit = self.base_rows
        self.retry_limit = self.base_rows
        self._quick_seconds = publish_timeout / 4
        self._grown = 0  # set by `grow`, and cleared by `take_limit`

    def take_limit(self) -> int:
        """Return the limit for pending rows. Growth lasts for one call."""
        grown = self._grown
        self._grown = 0
        return max(self.pending_limit, grown)

    def grow(self, rows: list[Row], seconds: float) -> None:
        """Scale a completed batch up until it would reach a bound on time, bytes or entries."""
        if len(rows) < self.base_rows:
            return
        # A row becomes one entry per channel, and spaces separate its channels.
        entries = len(rows) + "".join([row.channels for row in rows]).count(" ")
        share = max(
            seconds / min(_GROWN_SECONDS, self._quick_seconds),
            _count_bytes(rows) / _GROWN_BYTES,
            entries / MAX_APPEND_ROWS,
        )
        self._grown = min(self.max_rows, round(len(rows) / share))

    def shrink(self, *, retrying: bool) -> None:
        """Halve a limit, because the target may be too slow or too full for a whole batch."""
        if retrying:
            self.retry_limit = max(1, self.retry_limit // 2)
        else:
            self.pending_limit = max(1, self.pending_limit // 2)

    def recover(self, seconds: float, *, retrying: bool) -> None:
        """Undo one `shrink` if a send was quick."""
        if seconds >= self._quick_seconds:
            return
        if retrying:
            self.retry_limit = min(self.retry_limit * 2, self.base_rows)
        else:
            self.pending_limit = min(self.pending_limit * 2, self.base_rows)


def is_full(rows: list[Row], limit: int) -> bool:
    """Return whether a read ended at a limit, so that more rows may be waiting."""
    return len(rows) >= limit or _count_bytes(rows) >= MAX_BATCH_BYTES


def _count_bytes(rows: list[Row]) -> int:
    return sum([len(row.frame) for row in rows])
