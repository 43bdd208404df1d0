"""Cluster state in the file of a shared SQLite broker. All nodes have their host's clock."""

from __future__ import annotations

import os
import socket
from collections import Counter
from typing import TYPE_CHECKING, Final, Protocol

import msgspec

from tidegate.gateway.cluster.base import Member, Membership, NodeInfo, PresencePage
from tidegate.gateway.cluster.control_queue import INBOX_PREFIX, ControlQueue

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from sqlite3 import Connection

    from tidegate.gateway.brokers.sqlite.shared_store import SharedStore
    from tidegate.gateway.cluster.base import Revocation, RevocationStore


ALL_NODES: Final = INBOX_PREFIX + "*"
"""A message on this channel wakes the sleeping nodes."""


class _Transaction[TargetT](Protocol):
    async def __call__[T](self, work: Callable[[TargetT, float], T], /) -> T:
        """Run ``work`` in one of the broker's threads. It also gets the Unix time."""


class SqliteController:
    """A `Controller` whose messages go through the broker's log, which calls the ``receivers``."""

    def __init__(
        self,
        read: _Transaction[Connection],
        write: _Transaction[SharedStore],
        receivers: dict[str, Callable[[bytes], None]],
    ) -> None:
        self._read = read
        self._write = write
        self._receivers = receivers
        # An inbox outlasts `leave`, because a sleeping node keeps waiting on it.
        self._inboxes: dict[str, ControlQueue] = {}

    async def heartbeat(self, node: NodeInfo, ttl: float) -> list[NodeInfo]:
        """See `Controller.heartbeat`."""

        def register(store: SharedStore, now: float) -> list[NodeInfo]:
            execute = store.connection.execute
            execute("DELETE FROM nodes_v1 WHERE expires <= ?", (now,))
            nodes = dict(execute("SELECT id, info FROM nodes_v1"))
            if not node.relay and node.id not in nodes:
                store.send([ALL_NODES], b"", now)  # its streams depend on the others' relays
            process = {"host": socket.gethostname(), "pid": os.getpid()}  # for `outbox status`
            nodes[node.id] = msgspec.json.encode(msgspec.to_builtins(node) | process)
            execute("REPLACE INTO nodes_v1 VALUES (?, ?, ?)", (node.id, now + ttl, nodes[node.id]))
            return [msgspec.json.decode(info, type=NodeInfo) for info in nodes.values()]

        self._open_inbox(node.id)
        return await self._write(register)

    async def wake_others(self) -> None:
        """Wake the sleeping nodes."""
        await self._write(lambda store, now: store.send([ALL_NODES], b"", now))

    async def leave(self, node_id: str) -> None:
        """See `Controller.leave`."""
        delete = "DELETE FROM nodes_v1 WHERE id = ?"
        await self._write(lambda store, _: store.connection.execute(delete, (node_id,)).rowcount)

    async def send(self, node_ids: Sequence[str], message: bytes) -> None:
        """See `Controller.send`."""
        channels = [INBOX_PREFIX + node_id for node_id in node_ids]
        await self._write(lambda store, now: store.send(channels, message, now))

    async def receive(self, node_id: str) -> list[bytes]:
        """See `Controller.receive`."""
        return await self._open_inbox(node_id).take()

    async def share_secret(self, proposal: bytes) -> bytes:
        """See `Controller.share_secret`."""

        def propose(store: SharedStore, _: float) -> bytes:
            insert = "INSERT OR IGNORE INTO values_v1 VALUES ('secret', ?)"
            store.connection.execute(insert, (proposal,))
            return _read_value(store.connection, "secret")

        stored = await self._read(lambda connection, _: _read_value(connection, "secret"))
        return stored or await self._write(propose)

    def _open_inbox(self, node_id: str) -> ControlQueue:
        if node_id not in self._inboxes:
            self._inboxes[node_id] = ControlQueue()
            self._receivers[INBOX_PREFIX + node_id] = self._inboxes[node_id].put
        return self._inboxes[node_id]


class SqliteRevocations:
    """A `SharedRevocationStore`. Any change leads to a full load, which is a local read."""

    def __init__(self, read: _Transaction[Connection], broker: RevocationStore) -> None:
        self.add_revocation = broker.add_revocation
        self.load_revocations = broker.load_revocations
        self._read = read
        self._version: bytes | None = None  # at the last poll

    async def poll_revocations(self) -> list[Revocation] | None:
        """See `SharedRevocationStore.poll_revocations`."""
        previous = self._version
        self._version = await self._read(lambda file, _: _read_value(file, "revocations"))
        return [] if self._version == previous else None


class SqlitePresence:
    """A `PresenceStore`. `audit` finds lost updates by counting a node's entries."""

    def __init__(self, read: _Transaction[Connection], write: _Transaction[SharedStore]) -> None:
        self._read = read
        self._write = write
        self._expected: Counter[str] = Counter()  # by owner: the last audit, plus updates since

    async def update(
        self, owner: str, entries: Sequence[Membership], *, present: bool
    ) -> list[int]:
        """See `PresenceStore.update`."""

        def apply(store: SharedStore, _: float) -> tuple[list[int], int]:
            execute = store.connection.execute
            groups = {entry.group for entry in entries}
            counts = {group: _count_members(store.connection, group) for group in groups}
            sizes = []
            before = sum(counts.values())
            for group, member in entries:
                if present:
                    insert = "INSERT OR IGNORE INTO members_v1 VALUES (?, ?, ?, ?)"
                    row = group, member.key, member.user or None, owner
                    counts[group] += execute(insert, row).rowcount
                else:
                    delete = "DELETE FROM members_v1 WHERE grp = ? AND member = ?"
                    counts[group] -= execute(delete, (group, member.key)).rowcount
                sizes.append(counts[group])
            return sizes, sum(counts.values()) - before

        sizes, added = await self._write(apply)
        self._expected[owner] += added
        return sizes

    async def sizes(self, groups: Sequence[str]) -> list[int]:
        """See `PresenceStore.sizes`."""
        return await self._read(lambda file, _: [_count_members(file, group) for group in groups])

    async def page(self, group: str, after: str, limit: int) -> PresencePage:
        """See `PresenceStore.page`."""

        def read(connection: Connection, _: float) -> PresencePage:
            ((count, users),) = connection.execute(
                "SELECT count(*), count(DISTINCT user) FROM members_v1 WHERE grp = ?", (group,)
            )
            rows = connection.execute(
                "SELECT member FROM members_v1 WHERE grp = ? AND member > ? ORDER BY 1 LIMIT ?",
                (group, after, limit),
            )
            return PresencePage([Member.from_key(key) for (key,) in rows], count, users)

        return await self._read(read)

    async def owned_by(self, owner: str) -> list[Membership]:
        """See `PresenceStore.owned_by`."""
        query = "SELECT grp, member FROM members_v1 WHERE owner = ?"
        rows = await self._read(lambda file, _: file.execute(query, (owner,)).fetchall())
        return [Membership(group, Member.from_key(key)) for group, key in rows]

    async def audit(self, owner: str) -> tuple[bool, set[str]]:
        """See `PresenceStore.audit`."""
        query = "SELECT owner, count(*) FROM members_v1 GROUP BY owner"
        found = Counter[str](await self._read(lambda file, _: dict(file.execute(query))))
        expected = self._expected
        self._expected = found
        return found[owner] == expected[owner], set(found)


def _read_value(connection: Connection, name: str) -> bytes:
    rows = connection.execute("SELECT value FROM values_v1 WHERE name = ?", (name,)).fetchall()
    return bytes(rows[0][0]) if rows else b""


def _count_members(connection: Connection, group: str) -> int:
    ((count,),) = connection.execute("SELECT count(*) FROM members_v1 WHERE grp = ?", (group,))
    return int(count)
