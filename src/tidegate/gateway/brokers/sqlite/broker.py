"""The asyncio API of the SQLite broker.

One thread commits queued publishes as a group. A second thread reads, so reads never wait for a
commit. An event is delivered, and its publish returns, only after the commit.
"""

from __future__ import annotations

import os
import sqlite3
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from tidegate.checkpoints import ChannelNames, CheckpointStore
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.base import (
    HISTORY_LIMIT,
    BrokerCapabilities,
    Head,
    HistoryPage,
    Publication,
    PublishError,
    PublishRequest,
    PublishResult,
    Snapshot,
    build_error,
    find_newest_number,
    lookup_policy,
)
from tidegate.gateway.brokers.sqlite.birth import read_birth
from tidegate.gateway.brokers.sqlite.rows import (
    TOUCH_SECONDS,
    read_heads,
    read_page,
    read_snapshot,
)
from tidegate.gateway.brokers.sqlite.schema import checked_synchronous, require_posix_files
from tidegate.gateway.brokers.sqlite.thread import Job, JobThread
from tidegate.gateway.brokers.sqlite.workers import Reader, Writer
from tidegate.gateway.cluster.base import Revocation

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from tidegate.checkpoints import Append, Checkpoint
    from tidegate.gateway.brokers.base import BrokerSink
    from tidegate.gateway.brokers.sqlite.schema import Synchronous
    from tidegate.gateway.brokers.sqlite.store import SqliteStore


Outcome = tuple[PublishResult | PublishError, Publication | None]

_CHANNEL_ROW_BYTES: Final = 256
_MIGRATION_BYTES_PER_SECOND: Final = 1_000_000
"""A pessimistic rate, used to extend the startup timeout for large files."""


class SqliteBroker(CheckpointStore[PublishRequest, PublishResult | PublishError]):
    """A single-node broker whose history survives restarts.

    After a crash, each channel continues in the same epoch with every acknowledged event. Use the
    broker on the event loop that started it. A cancelled call may still take effect.

    Args:
        path: the history file, created with owner-only access if it is missing.
        synchronous: with ``full``, acknowledged events survive a power failure. With ``normal``
            they survive only a process crash, and publishes do not wait for fsync.
        timeout: maximum seconds that a call waits for the disk.
        max_waiting: maximum queued events. Further publishes are rejected.
        max_waiting_bytes: maximum queued bytes.
        clock: returns Unix time. Called from the broker's threads.
        random_bytes: returns the given number of random bytes. Called from the writer thread.

    Raises:
        ConfigError: ``synchronous`` is invalid.
    """

    capabilities = BrokerCapabilities(
        durable=True, shared=False, finds_channels=True, measures_quiet=True, keeps_checkpoints=True
    )
    """What this broker can do."""
    _writer_type = Writer

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        synchronous: Synchronous = "full",
        timeout: float = 10.0,
        max_waiting: int = 10_000,
        max_waiting_bytes: int = 64 * 1024 * 1024,
        clock: Callable[[], float] = time.time,
        random_bytes: Callable[[int], bytes] = os.urandom,
    ) -> None:
        if sys.platform != "win32":  # it has locks of its own
            require_posix_files("the SQLite broker")
        # Resolve symlinks, so every path to the file uses the same lock.
        self.path = Path(path).resolve()
        self._subscribed: set[str] = set()
        self._sink: BrokerSink | None = None
        self._clock = clock
        self._timeout = timeout
        self._max_waiting = max_waiting
        self._max_waiting_bytes = max_waiting_bytes
        self._create_writer = partial(
            self._writer_type,
            self.path,
            checked_synchronous(synchronous),
            clock=clock,
            random_bytes=random_bytes,
            subscribed=self._subscribed,
            on_availability=self._on_availability,
        )
        self._create_threads()
        self._state = "has not started"

    def _create_threads(self) -> None:
        self._write_context = self._create_writer()
        self._writer = JobThread(
            self._write_context,
            name="tidegate-sqlite-writer",
            timeout=self._timeout,
            max_items=self._max_waiting,
            max_bytes=self._max_waiting_bytes,
        )
        self._reader = JobThread(
            self._create_reader(), name="tidegate-sqlite-reader", timeout=self._timeout
        )

    def _create_reader(self) -> Reader:
        return Reader(self.path, self._clock)

    @property
    def writable(self) -> bool:
        """False while publishes fail, for example on a full disk. Reads may still work."""
        return self._write_context.writable

    async def start(self, sink: BrokerSink) -> None:
        """Open the file, migrating it if needed. May be called again after `stop`.

        Raises:
            BrokerUnavailable: the file cannot be read, or another broker is using it.
            ConfigError: the file cannot be created, or is not a Tidegate history.
            RuntimeError: the broker is already running.
        """
        if self._state in {"is starting", "runs"}:
            raise RuntimeError("this broker is already running; stop it before starting it again")
        self._create_threads()
        self._subscribed.clear()
        size = 0
        with suppress(OSError):
            size = self.path.stat().st_size
        self._state = "is starting"
        self._sink = sink
        try:
            await self._writer.start(size / _MIGRATION_BYTES_PER_SECOND)
            await self._reader.start()
        except BaseException as error:
            await self.stop()
            if isinstance(error, sqlite3.Error):
                raise BrokerUnavailable(
                    f"the history file {self.path} cannot be opened: {error}"
                ) from error
            raise
        self._state = "runs"

    async def stop(self) -> None:
        """Reject new calls, commit the queued ones and close the file. Idempotent."""
        self._state = "has stopped"
        try:
            await self._reader.stop()
        finally:
            await self._writer.stop()

    async def publish(self, batch: Sequence[PublishRequest]) -> list[PublishResult | PublishError]:
        """Append events and deliver them; see `Broker.publish`."""
        batch = tuple(batch)
        return await self._publish(
            batch, lambda store, now: [store.append(request, now) for request in batch]
        )

    async def read_checkpoints(self, source: str) -> list[Checkpoint | None]:
        """Read the only partition's checkpoint, after the appends that are queued."""
        return [await self._write(lambda store, _: store.read_checkpoint(source))]

    async def append(
        self, source: str, appends: Sequence[Append[PublishRequest]]
    ) -> list[list[PublishResult | PublishError]]:
        """Commit events together with their checkpoint; see `CheckpointStore.append`."""
        return [
            await self._publish(append.items, partial(_append, source, append))
            for append in appends
        ]

    async def _publish(
        self, batch: Sequence[PublishRequest], work: Callable[[SqliteStore, float], list[Outcome]]
    ) -> list[PublishResult | PublishError]:
        def fail(problem: str, certain: bool) -> list[PublishResult | PublishError]:
            return [build_error(request, problem, certain=certain) for request in batch]

        if self._state != "runs":
            return fail(f"the broker {self._state}", True)

        def deliver(outcomes: list[Outcome], number: int) -> None:
            publication = outcomes[number][1]
            channel = batch[number].channel
            if publication is not None and channel in self._subscribed and self._sink is not None:
                self._sink.on_publication(channel, publication)

        def finish(outcomes: list[Outcome]) -> list[PublishResult | PublishError]:
            return [result for result, _ in outcomes]

        sizes = [len(request.payload) for request in batch]
        job = Job(
            work,
            finish=finish,
            fail=fail,
            deliver=deliver,
            sizes=sizes,
            items=len(batch),
            size=sum(sizes),
        )
        results: list[PublishResult | PublishError] = await self._writer.do(job)
        return results

    async def subscribe(self, channels: Iterable[str]) -> dict[str, Head]:
        """Start delivering events of ``channels``; see `Broker.subscribe`."""
        names = list(channels)

        # Runs in order with publish results, so every event after these heads is delivered.
        def finish(heads: dict[str, Head]) -> dict[str, Head]:
            self._subscribed.update(names)
            return heads

        try:
            return await self._write_heads(names, finish)
        except BrokerUnavailable:
            if self.writable:
                raise
            # Existing channels stay readable. Subscribe first, in case writes resume meanwhile.
            added = set(names) - self._subscribed
            self._subscribed.update(added)
            heads = await self._read_existing_heads(names)
            if heads is None:
                self._subscribed.difference_update(added)
                raise
            return heads

    async def unsubscribe(self, channels: Iterable[str]) -> None:
        """Stop delivery after any queued subscribe, without waiting for it."""
        self._require_running()
        names = list(channels)

        def finish(_: object) -> None:
            self._subscribed.difference_update(names)

        def work(store: SqliteStore, now: float) -> None:
            for name in names:
                store.touch(name, now)

        if not (self.writable and self._writer.submit(Job(work, finish=finish))):
            finish(None)

    async def history(
        self,
        channel: str,
        *,
        after: str | None = None,
        limit: int = HISTORY_LIMIT,
        newest_first: bool = False,
    ) -> HistoryPage:
        """Read a page and the head; see `Broker.history`."""

        def read(connection: sqlite3.Connection, now: float) -> tuple[HistoryPage, bool] | None:
            found = read_page(
                connection, channel, now, after=after, limit=limit, newest_first=newest_first
            )
            return None if found is None else (found[0], now > found[1] + TOUCH_SECONDS)

        found = await self._read(read)
        if found is None:
            return await self._write(
                lambda store, now: store.history(
                    channel, now, after=after, limit=limit, newest_first=newest_first
                ),
                size=_CHANNEL_ROW_BYTES,
            )
        if found[1] and self.writable:
            self._writer.submit(Job(lambda store, now: store.touch(channel, now)))
        return found[0]

    async def heads(self, channels: Iterable[str]) -> dict[str, Head]:
        """Return the heads of channels; see `Broker.heads`."""
        names = list(channels)
        heads = await self._read(lambda connection, now: read_heads(connection, names, now))
        if heads is None:
            try:
                heads = await self._write_heads(names)
            except BrokerUnavailable:
                if self.writable or (heads := await self._read_existing_heads(names)) is None:
                    raise
        return heads

    async def measure_quiet(self, heads: Mapping[str, Head]) -> float:
        """Return the seconds since the file's birth and the newest of the heads; see `Broker`."""
        birth = await self._read(lambda connection, _: read_birth(connection))
        if birth is None:
            await self._write(lambda store, now: store.record_birth(now))
            return 0.0
        return self._clock() - max(birth, find_newest_number(heads) / 1000)

    async def has_channel(self, channel: str) -> bool:
        """Return whether a channel exists, without creating it."""
        return bool(await self._read(lambda connection, _: read_heads(connection, [channel], None)))

    async def list_channels(self, cursor: str) -> ChannelNames:
        """List the channels after a name; see `CheckpointStore.list_channels`."""
        query = "SELECT name FROM channels WHERE name > ? ORDER BY name LIMIT 1000"
        rows = await self._read(
            lambda connection, _: connection.execute(query, [cursor]).fetchall()
        )
        return ChannelNames.from_sorted([name for (name,) in rows])

    async def remove_history(self, channel: str) -> Head:
        """Drop a channel's events and snapshot; see `Broker.remove_history`."""

        def finish(head: Head) -> Head:
            if channel in self._subscribed and self._sink is not None:
                self._sink.on_reset(channel, head)
            return head

        return await self._write(
            lambda store, now: store.remove_history(channel, now), finish=finish
        )

    async def put_snapshot(self, channel: str, state: bytes, position: str) -> Snapshot:
        """Store the state at ``position``; see `Broker.put_snapshot`."""
        policy = lookup_policy(self._sink, channel)
        return await self._write(
            lambda store, now: store.put_snapshot(channel, state, position, now, policy),
            size=len(state),
        )

    async def get_snapshot(self, channel: str) -> Snapshot | None:
        """Return the stored state, if there is one."""
        return await self._read(lambda connection, _: read_snapshot(connection, channel))

    async def add_revocation(self, revocation: Revocation) -> None:
        """See `RevocationStore.add_revocation`."""
        await self._write(lambda store, now: store.add_revocation(revocation, now))

    async def load_revocations(self) -> list[Revocation]:
        """See `RevocationStore.load_revocations`."""
        rows = await self._read(
            lambda connection, now: connection.execute(
                "SELECT * FROM revocations WHERE until > ?", (now,)
            ).fetchall()
        )
        return [Revocation(*row) for row in rows]

    async def _write_heads(
        self, names: list[str], finish: Callable[[dict[str, Head]], dict[str, Head]] | None = None
    ) -> dict[str, Head]:
        """Return heads, creating missing channels and recording their use."""
        return await self._write(
            lambda store, now: {name: store.head(name, now) for name in names},
            finish=finish,
            size=len(names) * _CHANNEL_ROW_BYTES,
        )

    async def _read_existing_heads(self, names: list[str]) -> dict[str, Head] | None:
        return await self._read(lambda connection, _: read_heads(connection, names, None))

    def _require_running(self) -> None:
        if self._state != "runs":
            raise BrokerUnavailable(f"the broker {self._state}")

    async def _write[T](
        self,
        work: Callable[[SqliteStore, float], T],
        *,
        finish: Callable[[T], T] | None = None,
        size: int = 0,
    ) -> T:
        self._require_running()
        result: T = await self._writer.do(Job(work, finish=finish, size=size))
        return result

    async def _read[T](self, work: Callable[[sqlite3.Connection, float], T]) -> T:
        self._require_running()
        result: T = await self._reader.do(Job(work))
        return result

    def _on_availability(self, up: bool) -> None:
        """Notify the sink from the writer thread."""

        def notify() -> None:
            if self._sink is None:
                return
            if up:
                self._sink.on_reconnected()
            else:
                self._sink.on_disconnected()

        self._writer.call(notify)


def _append(
    source: str, append: Append[PublishRequest], store: SqliteStore, now: float
) -> list[Outcome]:
    if append.expected is not None and store.read_checkpoint(source) != append.expected:
        return [(build_error(item, "the checkpoint has changed"), None) for item in append.items]
    outcomes: list[Outcome] = []
    failed: set[str] = set()
    for request in append.items:
        if request.channel in failed:
            outcomes.append((build_error(request, "an earlier event of the channel failed"), None))
            continue
        outcomes.append(store.append(request, now))
        if isinstance(outcomes[-1][0], PublishError):
            failed.add(request.channel)
    if append.expected is not None and not failed:
        store.write_checkpoint(source, append.value)
    return outcomes
