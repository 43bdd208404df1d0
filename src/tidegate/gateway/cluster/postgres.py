"""Cluster state in the tables of the PostgreSQL broker. Expiry uses the database's clock."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

import msgspec

from tidegate._internal.clock import monotonic
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.base import HistoryPolicy, PublishError, PublishRequest
from tidegate.gateway.brokers.postgres.tail import CHANNEL, NODE_JOINED
from tidegate.gateway.cluster.base import Member, Membership, NodeInfo, PresencePage, Revocation
from tidegate.gateway.cluster.control_queue import INBOX_PREFIX, ControlQueue

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.gateway.brokers.postgres.pool import Pool
    from tidegate.gateway.brokers.postgres.publisher import BatchPublisher
    from tidegate.gateway.brokers.postgres.tail import Tail


_NO_HISTORY: Final = HistoryPolicy(size=0)
_LOG_START: Final = (0, None)
"""The number and nonce that stand before the first entry of the revocation log."""

_SIZES: Final = """
SELECT coalesce((SELECT size FROM @group WHERE id = sha256(grp)), 0)
FROM unnest($1::bytea[]) WITH ORDINALITY g (grp, i) ORDER BY i"""
_PAGE: Final = """
SELECT ARRAY(
    SELECT member FROM @member
    WHERE sha256(grp) = sha256($1) AND left(member, 500) >= left($2, 500) AND member > $2
    ORDER BY left(member, 500), member LIMIT $3
), count(*), count(DISTINCT nullif(split_part(member, ',', 1), ''))
FROM @member WHERE sha256(grp) = sha256($1)"""


class PostgresController:
    """A `Controller` whose messages are events in a channel per node, so they need no polling."""

    def __init__(self, pool: Pool, publisher: BatchPublisher, tail: Tail) -> None:
        self._pool = pool
        self._publisher = publisher
        self._tail = tail
        self._inboxes: dict[str, ControlQueue] = {}
        self._registered_until = 0.0

    async def heartbeat(self, node: NodeInfo, ttl: float) -> list[NodeInfo]:
        """See `Controller.heartbeat`."""
        self._open_inbox(node.id)
        started = monotonic()
        body = msgspec.json.encode(node)
        rows = await self._pool.call("heartbeat", node.id, body, ttl, check=True)
        if not node.relay and monotonic() >= self._registered_until:
            # Its streams depend on the relays of other nodes, which may be sleeping.
            await self.wake_others()
        self._registered_until = started + ttl
        return [msgspec.json.decode(info, type=NodeInfo) for (info,) in rows]

    async def wake_others(self) -> None:
        """Wake the sleeping nodes that are listening."""
        await self._pool.fetch("SELECT pg_notify($1, $2)", CHANNEL, NODE_JOINED)

    async def leave(self, node_id: str) -> None:
        """See `Controller.leave`."""
        self._inboxes.pop(node_id, None)
        self._tail.unsubscribe([INBOX_PREFIX + node_id])
        await self._pool.fetch("DELETE FROM @node WHERE id = $1", node_id)

    async def send(self, node_ids: Sequence[str], message: bytes) -> None:
        """See `Controller.send`."""
        requests = [
            PublishRequest(
                channel=INBOX_PREFIX + node_id, type="", payload=message, policy=_NO_HISTORY
            )
            for node_id in node_ids
        ]
        for result in await self._publisher.publish(requests):
            if isinstance(result, PublishError):
                raise BrokerUnavailable(result.error)

    async def receive(self, node_id: str) -> list[bytes]:
        """See `Controller.receive`."""
        try:
            async with asyncio.timeout(2):
                return await self._open_inbox(node_id).take()
        except TimeoutError:
            return []

    async def share_secret(self, proposal: bytes) -> bytes:
        """See `Controller.share_secret`."""
        return bytes((await self._pool.call("secret", proposal, check=True))[0][0])

    def _open_inbox(self, node_id: str) -> ControlQueue:
        if node_id not in self._inboxes:
            self._inboxes[node_id] = ControlQueue()
            self._tail.subscribe([INBOX_PREFIX + node_id], self._inboxes[node_id].put)
        return self._inboxes[node_id]


class PostgresRevocations:
    """A `SharedRevocationStore`. A poll reads the log from the last entry it has seen.

    Entries are numbered from 1, and only the newest are kept. A failover or restore can reuse a
    number, so each entry also has a random nonce.
    """

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        # The number and nonce of the newest entry at the last poll; `None` before the first poll.
        self._seen: tuple[int, object] | None = None

    async def add_revocation(self, revocation: Revocation) -> None:
        """See `RevocationStore.add_revocation`."""
        kind, name, *times = revocation
        await self._pool.call("revoke", f"{kind}:{name}".encode(), *times)

    async def load_revocations(self) -> list[Revocation]:
        """See `RevocationStore.load_revocations`."""
        query = "SELECT subject, until, revoked_at, lifted_before FROM @revocation"
        return [_parse_revocation(*row) for row in await self._pool.fetch(query)]

    async def poll_revocations(self) -> list[Revocation] | None:
        """See `SharedRevocationStore.poll_revocations`."""
        seen = self._seen
        # This reads the entry that was seen again, and those after it. On the first poll, or if the
        # log now ends before that entry, it reads only the newest.
        rows = await self._pool.fetch(
            "SELECT number, nonce, subject, until, revoked_at, lifted_before FROM @revocation_log "
            "WHERE number >= least($1, (SELECT max(number) FROM @revocation_log)) ORDER BY number",
            None if seen is None else seen[0],
            check=True,
        )
        if not rows:
            self._seen = _LOG_START
            return [] if seen == _LOG_START else None
        self._seen = rows[-1][:2]
        first_number, first_nonce = rows[0][:2]
        if seen == (first_number, first_nonce):
            added = rows[1:]
        elif seen == _LOG_START and first_number == 1:
            added = rows  # the log was empty, and no entry has been pruned since
        else:
            # This is the first poll, or the entry that was seen has been pruned or lost. The log
            # cannot show what has changed, so the caller must load all revocations.
            return None
        return [_parse_revocation(*row[2:]) for row in added]


def _parse_revocation(subject: bytes, until: float, revoked: int, lifted: int) -> Revocation:
    kind, _, name = subject.decode().partition(":")
    return Revocation(kind, name, until, revoked, lifted)


class PostgresPresence:
    """A `PresenceStore`. Updates do not wait for the disk, because `audit` finds lost ones."""

    max_page_reads: Final = 1
    """A page counts all members, so pages leave the other connection of ``read_pool`` free."""

    def __init__(self, pool: Pool, read_pool: Pool) -> None:
        self._pool = pool
        self._read_pool = read_pool
        self._nonces: dict[str, object] = {}
        self._damaged: set[str] = set()

    async def update(
        self, owner: str, entries: Sequence[Membership], *, present: bool
    ) -> list[int]:
        """See `PresenceStore.update`."""
        groups = [entry.group.encode() for entry in entries]
        members = [entry.member.key for entry in entries]
        ((old, new, sizes),) = await self._pool.call("presence", owner, groups, members, present)
        self._track_nonce(owner, old, new)
        return list(sizes)

    async def sizes(self, groups: Sequence[str]) -> list[int]:
        """See `PresenceStore.sizes`."""
        return [size for (size,) in await self._pool.fetch(_SIZES, [*map(str.encode, groups)])]

    async def page(self, group: str, after: str, limit: int) -> PresencePage:
        """See `PresenceStore.page`."""
        after = after.partition("\0")[0]  # text cannot hold NUL
        ((keys, count, users),) = await self._read_pool.fetch(_PAGE, group.encode(), after, limit)
        return PresencePage([*map(Member.from_key, keys)], count, users)

    async def owned_by(self, owner: str) -> list[Membership]:
        """See `PresenceStore.owned_by`."""
        rows = await self._pool.fetch("SELECT grp, member FROM @member WHERE owner = $1", owner)
        return [Membership(group.decode(), Member.from_key(key)) for group, key in rows]

    async def audit(self, owner: str) -> tuple[bool, set[str]]:
        """See `PresenceStore.audit`."""
        nonces = dict(await self._pool.fetch("SELECT id, nonce FROM @owner", check=True))
        self._track_nonce(owner, nonces.get(owner), nonces.get(owner))
        damaged = self._damaged
        self._damaged = set()
        return owner not in damaged, set(nonces)

    def _track_nonce(self, owner: str, old: object, new: object) -> None:
        if self._nonces.pop(owner, None) != old:
            self._damaged.add(owner)
        if new is not None:
            self._nonces[owner] = new
