"""The write operations on a history file: the SQL counterpart of `MemoryStore`."""

from __future__ import annotations

import contextlib
import os
import secrets
import sqlite3
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec

from tidegate.checkpoints import Checkpoint
from tidegate.errors import SnapshotAhead
from tidegate.gateway.brokers.base import (
    HISTORY_LIMIT,
    SNAPSHOT_TTL,
    Head,
    HistoryPage,
    HistoryPolicy,
    Publication,
    PublishError,
    PublishRequest,
    PublishResult,
    Snapshot,
    build_error,
)
from tidegate.gateway.brokers.memory import KEEP_SECONDS, keep_seconds, make_epoch
from tidegate.gateway.brokers.sqlite.birth import write_birth
from tidegate.gateway.brokers.sqlite.rows import (
    CHANNEL_COLUMNS,
    SELECT_CHANNEL,
    TOUCH_SECONDS,
    UPDATE_CHANNEL,
    ChannelRow,
    read_page,
)
from tidegate.gateway.brokers.sqlite.schema import CHECKPOINTS, read_pragma
from tidegate.gateway.cluster.base import Revocation
from tidegate.gateway.wire.position import NONE, is_position, make_position, next_number

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterator


ITEM_ERRORS: Final = (
    OverflowError,
    TypeError,
    ValueError,
    sqlite3.DataError,
    sqlite3.IntegrityError,
    sqlite3.InterfaceError,
    sqlite3.ProgrammingError,
)
"""Errors caused by one invalid item, which must not fail the rest of its transaction."""

_KEY_BATCH: Final = 64
_MAX_CACHED: Final = 50_000
_VACUUM_PAGES: Final = 1000
_VACUUM_PAGES_WHEN_FULL: Final = 32

_INSERT_EVENT: Final = (
    "INSERT INTO events (channel, position, prev, type, payload, tags, version)"
    " VALUES (?, ?, ?, ?, ?, ?, ?)"
)
_INSERT_KEY: Final = (
    "INSERT OR REPLACE INTO keys (channel, key, expires, epoch, position, prev, suppressed)"
    " VALUES (?, ?, ?, ?, ?, ?, ?)"
)


class SqliteStore:
    """All channel histories, accessed through the writer's connection.

    Call channel operations between `begin` and `commit`; their results are valid only after the
    commit. Maintenance methods manage their own transactions. I/O failures raise `sqlite3.Error`.
    """

    def __init__(
        self,
        connection: sqlite3.Connection,
        *,
        random_bytes: Callable[[int], bytes] = os.urandom,
    ) -> None:
        self._connection = connection
        self._random_bytes = random_bytes
        self._channels: dict[str, ChannelRow] = {}
        self._changed: dict[ChannelRow, None] = {}
        self._events: list[tuple[Any, ...]] = []
        self._keys: dict[tuple[int, str], tuple[Any, ...]] = {}
        self._keys_added = 0
        self.sweep_position = 0  # the id of the last channel that the current pass has checked
        self._isolated = False

    def begin(self, *, isolated: bool = False) -> None:
        """Start a transaction. With `isolated`, each item gets a savepoint and fails alone."""
        if len(self._channels) > _MAX_CACHED:
            self._channels.clear()
        self._isolated = isolated
        self._connection.execute("BEGIN IMMEDIATE")

    def commit(self) -> None:
        """Commit the transaction. Call `flush` first."""
        self._connection.execute("COMMIT")

    def rollback(self) -> None:
        """Undo the transaction."""
        self._clear_pending()
        self._channels.clear()
        if self._connection.in_transaction:
            self._connection.execute("ROLLBACK")

    def flush(self) -> None:
        """Write the buffered events, keys and channel rows."""
        connection = self._connection
        if self._events:
            connection.executemany(_INSERT_EVENT, self._events)
        if self._keys:
            connection.executemany(_INSERT_KEY, self._keys.values())
        for channel in self._changed:
            self._trim(channel)
        if self._changed:
            connection.executemany(UPDATE_CHANNEL, [channel.values() for channel in self._changed])
        self._clear_pending()

    @contextmanager
    def savepoint(self) -> Iterator[None]:
        """Roll back the block's changes if it raises."""
        self._connection.execute("SAVEPOINT item")
        try:
            yield
            self.flush()
        except BaseException:
            self._clear_pending()
            self._channels.clear()
            if self._connection.in_transaction:
                self._connection.execute("ROLLBACK TO item")
                self._connection.execute("RELEASE item")
            raise
        self._connection.execute("RELEASE item")

    def append(
        self, request: PublishRequest, now: float
    ) -> tuple[PublishResult | PublishError, Publication | None]:
        """Append an event; see `MemoryStore.append`."""
        if not self._isolated:
            return self._append(request, now)
        try:
            with self.savepoint():
                return self._append(request, now)
        except ITEM_ERRORS as error:
            problem = f"the event cannot be stored: {error}"
            return build_error(request, problem, code="broker_error"), None

    def read_checkpoint(self, source: str) -> Checkpoint:
        """Return a writer's checkpoint, creating the store id if it is missing."""
        self._connection.execute(CHECKPOINTS)
        query = "SELECT source, value FROM checkpoints_v1 WHERE source IN ('', ?)"
        values = dict(self._connection.execute(query, (source,)))
        if "" not in values:
            values[""] = secrets.token_hex(8)
            self.write_checkpoint("", values[""])
        return Checkpoint(values[""], values.get(source, ""))

    def write_checkpoint(self, source: str, value: str) -> None:
        """Store a writer's checkpoint. Call `read_checkpoint` first."""
        self._connection.execute("REPLACE INTO checkpoints_v1 VALUES (?, ?)", (source, value))

    def record_birth(self, now: float) -> None:
        """Note that earlier events may be missing from the heads."""
        write_birth(self._connection, self.read_checkpoint("").store, now)

    def head(self, channel: str, now: float) -> Head:
        """Return a channel's head, creating the channel if needed."""
        return self._use(channel, now).head

    def touch(self, channel: str, now: float) -> None:
        """Update the last-use time of an existing channel."""
        found = self._channels.get(channel) or self._find(channel)
        if found is not None:
            self._record_use(found, now)

    def history(
        self,
        channel: str,
        now: float,
        *,
        after: str | None = None,
        limit: int = HISTORY_LIMIT,
        newest_first: bool = False,
    ) -> HistoryPage:
        """Read a page; see `Broker.history`."""
        self._use(channel, now)
        self.flush()
        page = read_page(
            self._connection, channel, now, after=after, limit=limit, newest_first=newest_first
        )
        assert page is not None  # noqa: S101 - the channel was created above
        return page[0]

    def remove_history(self, channel: str, now: float) -> Head:
        """Drop a channel's events and snapshot; return the empty head of its new epoch."""
        found = self._use(channel, now)
        self.record_birth(now)
        found.hide()
        found.epoch = make_epoch(self._random_bytes)
        found.since = found.last
        found.prev = NONE
        found.version = None
        self._connection.execute("DELETE FROM snapshots WHERE channel = ?", (found.id,))
        self._changed[found] = None
        return found.head

    def put_snapshot(
        self,
        channel: str,
        state: bytes,
        position: str,
        now: float,
        policy: HistoryPolicy | None = None,
    ) -> Snapshot:
        """Store a snapshot; see `Broker.put_snapshot`."""
        found = self._use(channel, now)
        # Positions keep rising across epochs, so those up to `since` belong to a removed history.
        reached = position == NONE or found.since < position <= found.position
        if not is_position(position) or not reached:
            raise SnapshotAhead(position, found.position)
        stored = self._row("SELECT epoch, position FROM snapshots WHERE channel = ?", (found.id,))
        if stored is not None and stored[0] == found.epoch and position < stored[1]:
            raise SnapshotAhead(position, found.position)
        self._connection.execute(
            "INSERT OR REPLACE INTO snapshots (channel, epoch, position, state)"
            " VALUES (?, ?, ?, ?)",
            (found.id, found.epoch, position, state),
        )
        if policy is not None:
            found.snapshot_ttl = policy.snapshot_ttl
            self._changed[found] = None
        return Snapshot(state=state, position=position, epoch=found.epoch)

    def add_revocation(self, revocation: Revocation, now: float) -> None:
        """Merge a revocation with the stored one, and delete expired ones."""
        execute = self._connection.execute
        execute("DELETE FROM revocations WHERE until <= ?", (now,))
        found = execute("SELECT * FROM revocations WHERE kind = ? AND name = ?", revocation[:2])
        if row := found.fetchone():
            revocation = revocation.merge(Revocation(*row))
        execute("INSERT OR REPLACE INTO revocations VALUES (?, ?, ?, ?, ?)", revocation)

    def sweep(
        self,
        now: float,
        *,
        keep: Container[str] = (),
        limit: int = 500,
        rows: int = 200,
    ) -> bool:
        """Delete some expired data, and return whether the pass over all channels is complete.

        Args:
            now: Unix time.
            keep: channels whose epoch and head must not expire.
            limit: maximum channels to visit.
            rows: maximum keys, and maximum events, to delete.
        """
        self.begin()
        try:
            done = self._sweep(now, keep, limit, rows)
            self.flush()
            self.commit()
        except BaseException:
            self.rollback()
            raise
        return done

    def vacuum(self, *, disk_full: bool = False) -> bool:
        """Return some free pages to the file system, and report whether none needed returning.

        Up to a quarter of the file stays free for reuse, unless the disk is full.
        """
        free = self._pragma("freelist_count")
        allowed = 0 if disk_full else max(_VACUUM_PAGES, self._pragma("page_count") // 4)
        if free <= allowed:
            return True
        pages = _VACUUM_PAGES_WHEN_FULL if disk_full else _VACUUM_PAGES
        self._connection.execute(f"PRAGMA incremental_vacuum({pages})").fetchall()
        if not disk_full:  # on a full disk, `DiskSpace.refresh` checkpoints
            self.checkpoint("PASSIVE")
        return False

    def checkpoint(self, mode: Literal["PASSIVE", "TRUNCATE"]) -> None:
        """Copy the write-ahead log into the database file."""
        self._pragma(f"wal_checkpoint({mode})")

    def size(self) -> int:
        """Return the size that the database file will have after a checkpoint."""
        return self._pragma("page_count") * self._pragma("page_size")

    def probe(self) -> None:
        """Check that the file accepts a write."""
        self._connection.execute(f"PRAGMA user_version = {self._pragma('user_version')}")

    def close(self) -> None:
        """Close the connection, ignoring errors."""
        with contextlib.suppress(sqlite3.Error):
            self._connection.close()

    def _append(
        self, request: PublishRequest, now: float
    ) -> tuple[PublishResult, Publication | None]:
        name = request.channel
        channel = self._channels.get(name)
        if channel is None:
            channel = self._load(name, now)
        key = request.idempotency_key
        if key is not None:
            known = self._find_duplicate(name, channel.id, key, now)
            if known is not None:
                return known, None
        policy = request.policy
        version = request.version
        publication = None
        if version is not None and channel.version is not None and version <= channel.version:
            result = PublishResult(
                channel=name,
                position=channel.position,
                epoch=channel.epoch,
                prev=channel.prev,
                suppressed=True,
            )
        else:
            number = next_number(channel.number, int(now * 1000))
            position = make_position(number, self._random_bytes(4))
            prev = channel.position
            channel.expire(now)
            tags = request.tags
            if policy.size > 0:
                self._events.append(
                    (
                        channel.id,
                        position,
                        prev,
                        request.type,
                        request.payload,
                        None if tags is None else msgspec.json.encode(tags).decode(),
                        version,
                    )
                )
                channel.count += 1
                channel.appended += 1
            publication = Publication(
                position=position,
                prev=prev,
                epoch=channel.epoch,
                type=request.type,
                payload=request.payload,
                tags=tags,
                version=version,
            )
            channel.expires = now + policy.ttl
            channel.number = number
            channel.prev = prev
            channel.last = position
            if version is not None:
                channel.version = version
            if policy is not channel.policy:
                channel.policy = policy
                channel.keep = keep_seconds(policy)
                channel.snapshot_ttl = policy.snapshot_ttl
            result = PublishResult(channel=name, position=position, epoch=channel.epoch, prev=prev)
        channel.used = now
        self._changed[channel] = None
        if key is not None:
            self._keys_added += 1
            if self._keys_added % _KEY_BATCH == 0:
                # The periodic sweep alone cannot keep up with a fast publisher.
                self._delete_expired_keys(now, 2 * _KEY_BATCH)
            self._keys[channel.id, key] = (
                channel.id,
                key,
                now + policy.idempotency_ttl,
                result.epoch,
                result.position,
                result.prev,
                result.suppressed,
            )
        return result, publication

    def _find_duplicate(
        self, name: str, channel: int, key: str, now: float
    ) -> PublishResult | None:
        row = self._keys.get((channel, key))
        if row is None:
            row = self._row("SELECT * FROM keys WHERE channel = ? AND key = ?", (channel, key))
        if row is None or now >= row[2]:
            return None
        return PublishResult(
            channel=name,
            epoch=row[3],
            position=row[4],
            prev=row[5],
            duplicate=True,
            suppressed=bool(row[6]),
        )

    def _use(self, name: str, now: float) -> ChannelRow:
        channel = self._channels.get(name)
        if channel is None:
            channel = self._load(name, now)
        self._record_use(channel, now)
        return channel

    def _record_use(self, channel: ChannelRow, now: float) -> None:
        if now > channel.used + TOUCH_SECONDS:
            channel.used = now
            self._changed[channel] = None

    def _find(self, name: str) -> ChannelRow | None:
        row = self._row(SELECT_CHANNEL, (name,))
        if row is None:
            return None
        channel = self._channels[name] = ChannelRow(row)
        return channel

    def _load(self, name: str, now: float) -> ChannelRow:
        channel = self._find(name)
        if channel is None:
            epoch = make_epoch(self._random_bytes)
            inserted = self._connection.execute(
                "INSERT INTO channels (name, epoch, last, prev, since, floor, version, count,"
                " stale, expires, used, keep) VALUES (?, ?, '', '', '', '', NULL, 0, 0, 0, ?, ?)",
                (name, epoch, now, KEEP_SECONDS),
            )
            row = (inserted.lastrowid, epoch, "", "", "", "", None, 0, 0, 0.0, now, KEEP_SECONDS)
            channel = self._channels[name] = ChannelRow((*row, SNAPSHOT_TTL))
        return channel

    def _trim(self, channel: ChannelRow) -> None:
        """Hide events beyond the history size, and delete a bounded number of hidden rows."""
        excess = 0 if channel.policy is None else channel.count - channel.policy.size
        if excess > 0:
            row = self._row(
                "SELECT position FROM events WHERE channel = ? AND position > ?"
                " ORDER BY position LIMIT 1 OFFSET ?",
                (channel.id, channel.floor, excess - 1),
            )
            assert row is not None  # noqa: S101 - `count` rows exist
            channel.floor = row[0]
            channel.count -= excess
            channel.stale += excess
        if channel.stale:
            # Twice as many as were added, so that a backlog of them shrinks.
            self._delete_stale(channel, max(64, 2 * channel.appended))

    def _delete_stale(self, channel: ChannelRow, limit: int) -> int:
        """Delete up to ``limit`` hidden events; return how many."""
        upto = channel.floor
        deleted = channel.stale
        if deleted > limit:
            row = self._row(
                "SELECT position FROM events WHERE channel = ? ORDER BY position LIMIT 1 OFFSET ?",
                (channel.id, limit - 1),
            )
            assert row is not None  # noqa: S101 - `stale` rows exist
            upto = row[0]
            deleted = limit
        self._connection.execute(
            "DELETE FROM events WHERE channel = ? AND position <= ?", (channel.id, upto)
        )
        channel.stale -= deleted
        self._changed[channel] = None
        return deleted

    def _delete_expired_keys(self, now: float, rows: int) -> int:
        return self._connection.execute(
            "DELETE FROM keys WHERE (channel, key) IN"
            " (SELECT channel, key FROM keys WHERE expires <= ? LIMIT ?)",
            (now, rows),
        ).rowcount

    def _sweep(self, now: float, keep: Container[str], limit: int, rows: int) -> bool:
        deleted_keys = self._delete_expired_keys(now, rows)
        found = self._connection.execute(
            f"SELECT name, {CHANNEL_COLUMNS} FROM channels WHERE id > ? ORDER BY id LIMIT ?",  # noqa: S608
            (self.sweep_position, limit),
        ).fetchall()
        budget = rows
        for name, *row in found:
            # Update the cached row if there is one, so it stays current.
            channel = self._channels.get(name) or ChannelRow(tuple(row))
            if channel.expire(now):
                self._changed[channel] = None
            if channel.stale:
                if budget <= 0:
                    return False
                budget -= self._delete_stale(channel, budget)
                if channel.stale:
                    return False
            if name in keep:  # the sweeps of other processes see only this time
                self._record_use(channel, now)
            # The stored last-use time can lag by up to TOUCH_SECONDS.
            unused = now - channel.used - TOUCH_SECONDS
            if unused >= channel.keep and not channel.count and name not in keep:
                self._drop(name, channel, unused)
            self.sweep_position = channel.id
        if len(found) == limit:
            return False
        self.sweep_position = 0
        return deleted_keys < rows

    def _drop(self, name: str, channel: ChannelRow, unused: float) -> None:
        # A version or a snapshot keeps a channel for ``snapshot_ttl``, and a key until it expires.
        if unused < channel.snapshot_ttl and (
            channel.version is not None
            or self._row("SELECT 1 FROM snapshots WHERE channel = ?", (channel.id,))
        ):
            return
        if self._row("SELECT 1 FROM keys WHERE channel = ? LIMIT 1", (channel.id,)) is not None:
            return
        self._connection.execute("DELETE FROM snapshots WHERE channel = ?", (channel.id,))
        self._connection.execute("DELETE FROM channels WHERE id = ?", (channel.id,))
        self._channels.pop(name, None)
        self._changed.pop(channel, None)

    def _clear_pending(self) -> None:
        for channel in self._changed:
            channel.appended = 0
        self._changed.clear()
        self._events.clear()
        self._keys.clear()

    def _row(self, statement: str, values: tuple[Any, ...]) -> tuple[Any, ...] | None:
        with closing(self._connection.execute(statement, values)) as found:
            row: tuple[Any, ...] | None = found.fetchone()
        return row

    def _pragma(self, name: str) -> int:
        return read_pragma(self._connection, name)
