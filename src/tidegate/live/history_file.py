"""The default broker of an application on SQLite: a shared history file beside its database."""

from __future__ import annotations

import asyncio
import logging
import sqlite3
import time
from contextlib import closing
from typing import TYPE_CHECKING, Any, Final, Self

from tidegate.checkpoints import Checkpoint
from tidegate.errors import BrokerUnavailable, ConfigError
from tidegate.events.transports.outbox.relay.partitions import CheckpointValue
from tidegate.gateway.brokers.memory import MemoryBroker
from tidegate.gateway.brokers.sqlite.schema import connect
from tidegate.gateway.brokers.sqlite.shared import SharedSqliteBroker, select_checkpoints
from tidegate.gateway.hosted import HostedGateway
from tidegate.gateway.node.losses import LossMonitor

if TYPE_CHECKING:
    from pathlib import Path

    from tidegate.gateway.brokers.base import Broker, BrokerSink
    from tidegate.gateway.brokers.sqlite.shared_store import SharedStore


_LOG: Final = logging.getLogger("tidegate.live")
# A relay records a batch after sending it. So while rows are unsent, one more may have gone out.
_LAST_BATCH: Final = """
SELECT source, batch + EXISTS (
    SELECT 1 FROM tidegate_outbox WHERE status IN ('pending', 'failed', 'blocked'))
FROM tidegate_outbox_target"""


class _Unusable(Exception):
    """The history file has a fault that another attempt would not fix."""


class HistoryFileGateway(HostedGateway):
    """Uses the history file of ``database``, or the memory broker if that file is unusable."""

    def __init__(self, database: Path, **options: Any) -> None:
        self._fallback_reason = ""  # logged at each start, so not by scripts that only write
        broker: Broker
        try:
            broker = _HistoryFile(database)
        except ConfigError as error:
            broker, self._fallback_reason = MemoryBroker(), str(error)
        super().__init__(broker, **options)

    async def __aenter__(self) -> Self:
        if not self._fallback_reason:
            try:
                return await super().__aenter__()
            except _Unusable as error:
                self._fallback_reason = str(error)
            self._broker = self.node.broker = broker = MemoryBroker()
            self.node.losses = LossMonitor(broker, self.namespaces, self._clock, time.monotonic)
        _LOG.warning(
            "History stays in memory, so only one process can serve live updates: %s. "
            'To accept that without this warning, set the broker to "memory:".',
            self._fallback_reason,
        )
        return await super().__aenter__()


class _HistoryFile(SharedSqliteBroker):
    def __init__(self, database: Path) -> None:
        self._database = database
        # No fsync competes with the application's. The relay resends what a power failure loses.
        super().__init__(f"{database}-tidegate-history", synchronous="normal")

    async def start(self, sink: BrokerSink) -> None:
        if not await asyncio.to_thread(self._database.parent.exists):  # it may be mounted later
            raise BrokerUnavailable(f"Cannot use the database {self._database}: no such folder")
        self._opened = False
        try:
            await super().start(sink)
        except (BrokerUnavailable, ConfigError) as error:
            # A process that fell back while the others use the file would stand by forever.
            if self._opened or _is_temporary(error.__cause__ or error.__context__):
                raise
            raise _Unusable(str(error)) from error

    def _create_threads(self) -> None:
        super()._create_threads()
        self._write_context.database = self._database

    async def _check_contents(self) -> None:
        """Delete a history that describes data which the database no longer has."""
        checkpoints = await self._read(select_checkpoints)
        self._opened = True
        if not any(checkpoints) or (batches := await self._read(self._read_batches)) is None:
            return
        known = batches.keys() & checkpoints.keys()
        if known and all(_parse_batch(checkpoints[one]) <= batches[one] for one in known):
            return

        def clear(store: SharedStore, _: float) -> None:
            if store.read_checkpoint("").store == checkpoints[""]:  # or another process was faster
                # In a new database, the same ids belong to other users.
                store.clear(revocations=not known)

        await self._write_shared(clear)
        level, change = (logging.WARNING, "was restored") if known else (logging.INFO, "is new")
        _LOG.log(level, "The database %s %s, so its history starts again.", self._database, change)

    def _read_batches(self, *_: object) -> dict[str, int] | None:
        """Return the last batch that each source can have sent; ``None`` without the tables."""
        try:
            with closing(connect(self._database)) as connection:
                return dict(connection.execute(_LAST_BATCH))
        except sqlite3.Error as error:
            if _is_temporary(error):
                raise
            return None  # the outbox reports it, and the next start checks again


def _parse_batch(checkpoint: str) -> int:
    completed = Checkpoint("", checkpoint).completed
    return CheckpointValue.parse(completed).batch if completed else 0


def _is_temporary(error: BaseException | None) -> bool:
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    return isinstance(error, TimeoutError) or code in {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_PROTOCOL}
