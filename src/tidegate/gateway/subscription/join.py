"""What a stream waits for before it can open.

Each of its followers reports two things: that the node has subscribed to its channel, and that it
knows its start. They come in either order. A follower that needs no read reports its start first.

The node's `JoinQueue` decides when a join may use the broker, and fails it at its deadline.
"""

from __future__ import annotations

import asyncio


class Join:
    """One stream's progress in joining, and the tasks that wait for it.

    The stream drops it when it opens. Whether joining has succeeded is in its `StreamState`.

    Attributes:
        pending_subscribes: how many followers' channels have no broker subscription yet.
        pending_starts: how many followers do not know their start yet.
        resumes: for the metrics, each resumed follower's resync reason, or ``""`` without a gap.
    """

    __slots__ = (
        "_outcome_waiters",
        "_subscribe_waiter",
        "pending_starts",
        "pending_subscribes",
        "resumes",
    )

    def __init__(self) -> None:
        self.pending_subscribes = 0
        self.pending_starts = 0
        self.resumes: tuple[str, ...] = ()
        # Each waiting call adds its future, and also removes it.
        self._subscribe_waiter: asyncio.Future[None] | None = None
        self._outcome_waiters: tuple[asyncio.Future[None], ...] = ()

    async def wait_for_subscribes(self, seconds: float) -> None:
        """Return at either ``notify_*`` call, or after ``seconds``. Only one task may wait."""
        loop = asyncio.get_running_loop()
        waiter = self._subscribe_waiter = loop.create_future()
        timer = loop.call_later(seconds, _release, waiter)
        try:
            await waiter
        finally:
            timer.cancel()
            self._subscribe_waiter = None

    async def wait_for_outcome(self, seconds: float) -> None:
        """Return at `notify_outcome`, or after ``seconds``."""
        # A timeout scope around a shielded future would cost three times as much.
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[None] = loop.create_future()
        self._outcome_waiters += (waiter,)
        timer = loop.call_later(seconds, _release, waiter)
        try:
            await waiter
        finally:
            timer.cancel()
            self._outcome_waiters = tuple(
                other for other in self._outcome_waiters if other is not waiter
            )

    def notify_subscribed(self) -> None:
        """Wake the task that waits for the subscribes."""
        if self._subscribe_waiter is not None:
            _release(self._subscribe_waiter)

    def notify_outcome(self) -> None:
        """Wake all waiting tasks, because the stream has joined or was refused."""
        for waiter in self._outcome_waiters:
            _release(waiter)
        if self._subscribe_waiter is not None:
            _release(self._subscribe_waiter)


def _release(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)
