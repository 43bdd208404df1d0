"""Tells all nodes about stored events, after their commit.

A transaction that notifies holds a server-wide lock until its commit is durable, and the
application's writes need that lock for their own notifications. A notification on its own waits for
neither the disk nor a standby. If it is lost, each node's next poll finds the events.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from tidegate._internal.tasks import is_periodic, wait_for_event
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.postgres.tail import CHANNEL

if TYPE_CHECKING:
    from tidegate.gateway.brokers.postgres.pool import Pool


_NOTIFY: Final = f"SELECT pg_notify('{CHANNEL}', $1)"
_FLUSH_TIMEOUT: Final = 0.5


class NodeNotifier:
    """Keeps one notification in flight. The commits of the meantime share the next."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._wanted = asyncio.Event()
        self._idle = asyncio.Event()
        self._idle.set()
        self._payload = ""  # of the next notification; empty if it is shared

    def notify_soon(self, summary: str = "") -> None:
        """Report a commit. Without a summary, every node reads."""
        self._payload = "" if self._wanted.is_set() else summary
        self._wanted.set()
        self._idle.clear()

    async def run(self) -> None:
        """Send notifications until cancelled."""
        is_periodic.set(False)  # or they could share a transaction with a lease's renewal
        while await self._wanted.wait():
            self._wanted.clear()
            with suppress(BrokerUnavailable):
                await self._pool.fetch(_NOTIFY, self._payload, reuse=True, check=True)
            if not self._wanted.is_set():
                self._idle.set()

    async def flush(self) -> None:
        """Wait briefly for the last notification, as a script has to before it exits."""
        await wait_for_event(self._idle, _FLUSH_TIMEOUT)
