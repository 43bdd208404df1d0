"""`SharedSqliteBroker`: one history file for all processes of a host.

Any process writes, under SQLite's own lock, and adds each event to a short log in the same
transaction (``shared_store.py``). Every process polls ``PRAGMA data_version``, and delivers the new
log entries of its channels. No process is a leader, so any of them can be killed at any time.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Final, cast

from tidegate._internal.activity import Sleeper
from tidegate._internal.tasks import Jobs
from tidegate.checkpoints import LOG_SOURCE, Checkpoint, LogStore
from tidegate.gateway.brokers.base import BrokerCapabilities
from tidegate.gateway.brokers.sqlite.broker import SqliteBroker
from tidegate.gateway.brokers.sqlite.shared_store import read_log, read_log_end, select_checkpoints
from tidegate.gateway.brokers.sqlite.shared_workers import SharedReader, SharedWriter
from tidegate.gateway.cluster.base import ClusterStores
from tidegate.gateway.cluster.sqlite import (
    ALL_NODES,
    SqliteController,
    SqlitePresence,
    SqliteRevocations,
)
from tidegate.gateway.publish.publishing import DeliveryBudget

if TYPE_CHECKING:
    import os
    from collections.abc import Callable, Iterable, Sequence
    from contextlib import AbstractAsyncContextManager

    from tidegate.gateway.brokers.base import (
        BrokerSink,
        Head,
        PublishError,
        PublishRequest,
        PublishResult,
    )
    from tidegate.gateway.brokers.sqlite.broker import Outcome
    from tidegate.gateway.brokers.sqlite.shared_store import LogEntry, SharedStore
    from tidegate.gateway.brokers.sqlite.store import SqliteStore


_LOG: Final = logging.getLogger("tidegate.gateway")
_EVENT_POLL: Final = 0.06
_MESSAGE_POLL: Final = 0.2  # without a subscription, only control messages matter
_SLEEP_POLL: Final = 2.0  # a node that needs this process's relay may join
_ONLY_WHEN_WOKEN: Final = 3600.0
_RETRY: Final = 0.5


class SharedSqliteBroker(SqliteBroker, Sleeper, LogStore):
    """A broker that the processes of one host share. It takes the arguments of `SqliteBroker`.

    It cannot start while a `SqliteBroker` has the file, nor the other way round.
    """

    capabilities = BrokerCapabilities(
        durable=True,
        shared=True,
        paced=True,
        finds_channels=True,
        measures_quiet=True,
        has_cluster_stores=True,
        keeps_checkpoints=True,
    )
    """What this broker can do."""
    _writer_type = SharedWriter
    _write_context: SharedWriter

    def __init__(self, path: str | os.PathLike[str], **options: Any) -> None:
        super().__init__(path, **options)
        self.pollers = []
        self._jobs = Jobs(_LOG)
        self._read_soon: Callable[[], None] = lambda: None
        # By channel, what takes its control messages.
        self._receivers: dict[str, Callable[[bytes], None]] = {}

    async def start(self, sink: BrokerSink) -> None:
        """Open the file and follow its log from the end; see `SqliteBroker.start`."""
        await super().start(sink)
        try:
            await self._check_contents()
            self._cursor = await self._read(lambda connection, _: read_log_end(connection))
        except BaseException:
            await self.stop()
            raise
        self._receivers = {ALL_NODES: lambda _: getattr(sink, "on_new_node", lambda: None)()}
        self._jobs = Jobs(_LOG)
        self._read_soon = self._jobs.repeat(
            "Reading new events", lambda: self._follow_log(sink), _ONLY_WHEN_WOKEN, retry=_RETRY
        )

    async def stop(self) -> None:
        """See `SqliteBroker.stop`."""
        try:
            await self._jobs.cancel_tasks()
        finally:
            await super().stop()

    async def subscribe(self, channels: Iterable[str]) -> dict[str, Head]:
        """Subscribe first and read the heads second, so that no event falls in between."""
        names = list(channels)
        self._subscribed.update(names)
        return await self.heads(names)

    async def unsubscribe(self, channels: Iterable[str]) -> None:
        """Stop delivery. The sweeps have already recorded the channels' use."""
        self._require_running()
        self._subscribed.difference_update(channels)

    async def remove_history(self, channel: str) -> Head:
        """Start a new epoch and notify all nodes; see `Broker.remove_history`."""
        return await self._write(lambda store, now: store.remove_history(channel, now))

    async def read_checkpoints(self, source: str) -> list[Checkpoint | None]:
        """Avoid the write lock if possible, because every process calls this each second."""
        if self._writer.is_idle and "" in (values := await self._read(select_checkpoints)):
            return [Checkpoint(values[""], values.get(source, ""))]
        return await super().read_checkpoints(source)

    async def read_all_checkpoints(self) -> dict[str, str]:
        """See `LogStore.read_all_checkpoints`."""
        return await self._read(select_checkpoints)

    async def measure_age(self) -> float:
        """See `LogStore.measure_age`."""
        return await self.measure_quiet({})

    async def restart_history(self, source: str, expected: Checkpoint, value: str) -> bool:
        """See `LogStore.restart_history`."""

        def restart(store: SharedStore, _: float) -> bool:
            if store.read_checkpoint(source) != expected:
                return False
            values = select_checkpoints(store.connection) | {source: value}
            store.clear()
            for name, kept in values.items():
                if kept and name.startswith(LOG_SOURCE):
                    store.write_checkpoint(name, kept)
            return True

        is_restarted = await self._write_shared(restart)
        self._read_soon()
        return is_restarted

    def open_cluster_stores(self) -> AbstractAsyncContextManager[ClusterStores]:
        """Open the node registry, presence and revocations in the history file."""
        return nullcontext(
            ClusterStores(
                SqliteController(self._read, self._write_shared, self._receivers),
                SqlitePresence(self._read, self._write_shared),
                SqliteRevocations(self._read, self),
            )
        )

    async def plan_sleep(self) -> float:
        """See `Sleeper.plan_sleep`."""
        return math.inf

    async def sleep(self) -> None:
        """Stop sweeping, and poll slowly."""
        self._write_context.asleep = True

    async def wake(self) -> None:
        """See `Sleeper.wake`."""
        self._write_context.asleep = False
        self._read_soon()

    async def _check_contents(self) -> None:
        """Let a subclass inspect the open file before any other use."""

    def _create_reader(self) -> SharedReader:
        return SharedReader(self.path, self._clock, self._poll_others, self._report_entries)

    def _report_entries(self) -> None:
        self._reader.call(lambda: self._read_soon())  # noqa: PLW0108 - `start` may replace it

    def _poll_others(self) -> float:
        """Call the `pollers`, and return the seconds until the next poll."""
        if (seconds := min((poll() for poll in self.pollers.copy()), default=math.inf)) < math.inf:
            return seconds
        if self._subscribed:
            return _EVENT_POLL
        return _SLEEP_POLL if self._write_context.asleep else _MESSAGE_POLL

    async def _write_shared[T](self, work: Callable[[SharedStore, float], T]) -> T:
        return await self._write(cast("Callable[[SqliteStore, float], T]", work))

    async def _publish(
        self, batch: Sequence[PublishRequest], work: Callable[[SqliteStore, float], list[Outcome]]
    ) -> list[PublishResult | PublishError]:
        results = await super()._publish(batch, work)
        if any(request.channel in self._subscribed for request in batch):
            self._read_soon()
        return results

    def _is_followed(self, channel: str) -> bool:
        return channel in self._subscribed or channel in self._receivers

    async def _follow_log(self, sink: BrokerSink) -> None:
        page = await self._read(
            lambda connection, _: read_log(connection, self._cursor, self._is_followed)
        )
        self._cursor = page.cursor
        if page.lost:
            # Entries were missed. After a reconnect, the node compares each ring with the history.
            sink.on_disconnected()
            sink.on_reconnected()
        if not page.complete:
            self._read_soon()
        await self._deliver(sink, page.entries)

    async def _deliver(self, sink: BrokerSink, entries: list[tuple[str, LogEntry]]) -> None:
        on_burst = getattr(sink, "on_burst", None)
        counts = Counter(channel for channel, _ in entries)
        announced: set[str] = set()
        budget = DeliveryBudget()
        for channel, entry in entries:
            if receive := self._receivers.get(channel):
                receive(entry.message)
            elif entry.reset is not None:
                sink.on_reset(channel, entry.reset)
            elif entry.event is not None:
                if on_burst and channel not in announced:
                    announced.add(channel)
                    on_burst(channel, counts[channel])
                sink.on_publication(channel, entry.event)
                if budget.spend(channel, entry.event.size):
                    announced.clear()
                    await asyncio.sleep(0)
