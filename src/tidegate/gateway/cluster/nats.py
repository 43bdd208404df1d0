"""Cluster state on core NATS and the key-value bucket ``<prefix>_cluster``.

The bucket's metadata holds the format version. All reads go to its leader. The keys:

- ``node.NODE``: a node's last heartbeat, with a TTL.
- ``secret``: the generated ticket key.
- ``revoked.HASH``: a revocation, with a TTL.
- ``member.GROUP.NODE.MEMBER``: a membership.
- ``owner.NODE``: a nonce replaced on every update. An unexpected value reveals a lost write.
"""

from __future__ import annotations

import asyncio
import heapq
import secrets
import time
from collections import defaultdict
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

import msgspec

from tidegate.backends.nats.connection import Connection, Outgoing
from tidegate.backends.nats.jetstream import (
    digest,
    escape,
    expire_after,
    map_concurrently,
    open_bucket,
)
from tidegate.gateway.cluster.base import (
    ClusterStores,
    Member,
    Membership,
    NodeInfo,
    PresencePage,
    Revocation,
)

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Sequence

    from tidegate.backends.nats.connection import Incoming, NatsUrl
    from tidegate.backends.nats.jetstream import Stored, Stream


_INBOX_BYTES: Final = 64 * 1024 * 1024
_MAX_TOKEN: Final = 1024  # a protocol line is limited to 4 KiB

_decode_revocation: Final[Callable[[bytes], Revocation]] = msgspec.msgpack.Decoder(
    Revocation
).decode


@asynccontextmanager
async def open_nats_stores(url: NatsUrl, seconds: float) -> AsyncIterator[ClusterStores]:
    """Open the stores on their own connection, so that they never delay a publish."""
    connection = Connection(url, seconds)
    try:
        await connection.open()
        bucket = await open_bucket(connection, "cluster")
        yield ClusterStores(NatsController(bucket), NatsPresence(bucket), NatsRevocations(bucket))
    finally:
        await connection.close()


class NatsController:
    """The `Controller` of one node. Messages above ``max_payload`` are sent in parts."""

    def __init__(self, bucket: Stream) -> None:
        self._bucket = bucket
        self._connection = bucket.connection
        self._prefix = f"{bucket.connection.url.prefix}.node.v1"
        self._messages: list[bytes] = []
        self._parts: dict[bytes, list[bytes]] = {}
        self._bytes = 0
        self._arrived = asyncio.Event()

    async def heartbeat(self, node: NodeInfo, ttl: float) -> list[NodeInfo]:
        """See `Controller.heartbeat`."""
        await self._connection.subscribe(f"{self._prefix}.{node.id}.>", self._on_part)
        prefix = f"{self._bucket.root}.node"
        info = msgspec.json.encode(node)
        await self._bucket.write(Outgoing(f"{prefix}.{node.id}", info, expire_after(ttl)))
        rows = {row.subject: row.data async for row in self._bucket.scan(f"{prefix}.*")}
        rows[f"{prefix}.{node.id}"] = info
        return [msgspec.json.decode(row, type=NodeInfo) for row in rows.values()]

    async def leave(self, node_id: str) -> None:
        """See `Controller.leave`."""
        await self._bucket.delete(f"{self._bucket.root}.node.{node_id}")

    async def send(self, node_ids: Sequence[str], message: bytes) -> None:
        """See `Controller.send`."""
        size = self._connection.max_data
        message_id = secrets.token_hex(8)
        starts = range(0, len(message), size)
        for node_id in node_ids:
            subject = f"{self._prefix}.{escape(node_id)}.{message_id}.{len(starts)}"
            for start in starts:
                await self._connection.send(Outgoing(subject, message[start : start + size]))

    async def receive(self, node_id: str) -> list[bytes]:  # noqa: ARG002
        """See `Controller.receive`."""
        await self._arrived.wait()
        self._arrived.clear()
        messages = self._messages
        self._messages = []
        self._bytes -= sum(map(len, messages))
        return messages

    async def share_secret(self, proposal: bytes) -> bytes:
        """See `Controller.share_secret`."""
        message = Outgoing(f"{self._bucket.root}.secret", proposal)

        def keep_oldest(old: bytes) -> Outgoing:
            # A generated secret starts with its creation time, so the smaller is the older. The
            # oldest wins, so that a node that starts on an emptied bucket adopts that of the
            # others.
            dated = old.startswith(b"created:") and proposal.startswith(b"created:")
            return message._replace(data=min(old, proposal) if dated else old)

        return await self._bucket.update(message, keep_oldest)

    async def _on_part(self, part: Incoming) -> None:
        # Messages are delivered at most once, and the parts of an incomplete message would stay
        # forever. So a full inbox is emptied.
        if self._bytes > _INBOX_BYTES:
            self._messages = []
            self._parts = {}
            self._bytes = 0
        _, message_id, count = bytes(part.subject).rsplit(b".", 2)
        self._parts.setdefault(message_id, []).append(part.data)
        self._bytes += len(part.data)
        if len(self._parts[message_id]) == int(count):
            self._messages.append(b"".join(self._parts.pop(message_id)))
            self._arrived.set()


class NatsRevocations:
    """A `SharedRevocationStore`. A poll continues after the last entry, if that still exists."""

    def __init__(self, bucket: Stream) -> None:
        self._bucket = bucket
        self._pattern = f"{bucket.root}.revoked.*"
        self._seen: Stored | None = None
        self._polled = False

    async def add_revocation(self, revocation: Revocation) -> None:
        """See `RevocationStore.add_revocation`."""
        subject = self._pattern.replace("*", digest(f"{revocation.kind}:{revocation.name}"))

        def encode(entry: Revocation) -> Outgoing:
            ttl = expire_after(entry.until - time.time())
            return Outgoing(subject, msgspec.msgpack.encode(entry), ttl)

        await self._bucket.update(
            encode(revocation),
            lambda old: encode(revocation.merge(_decode_revocation(old))),
        )

    async def load_revocations(self) -> list[Revocation]:
        """See `RevocationStore.load_revocations`."""
        subjects = await self._bucket.list_subjects(self._pattern)
        rows = await map_concurrently(
            lambda subject: self._bucket.get(last_by_subj=subject), subjects
        )
        return [_decode_revocation(row.data) for row in rows if row]

    async def poll_revocations(self) -> list[Revocation] | None:
        """See `SharedRevocationStore.poll_revocations`."""
        seen = self._seen
        # After a loss of data, new entries can get numbers that a scan from `seen` would skip. So
        # the caller must load everything, unless the entry that was seen is still there.
        if not self._polled or (seen and await self._bucket.get(seq=seen.seq) != seen):
            self._seen = await self._bucket.get(last_by_subj=self._pattern)
            self._polled = True
            return None
        rows = [row async for row in self._bucket.scan(self._pattern, seen.seq if seen else 0)]
        self._seen = rows[-1] if rows else seen
        return [_decode_revocation(row.data) for row in rows]


class NatsPresence:
    """A `PresenceStore` with one key per membership.

    Sizes are read after the writes. If nodes change a group at the same moment, more than one
    may therefore report its first join or last leave.
    """

    def __init__(self, bucket: Stream) -> None:
        self._bucket = bucket
        self._nonces: dict[str, bytes] = {}  # by owner, as last written or audited
        self._damaged: set[str] = set()  # the owners with an unexpected nonce since the last audit

    async def update(
        self, owner: str, entries: Sequence[Membership], *, present: bool
    ) -> list[int]:
        """See `PresenceStore.update`."""
        bucket = self._bucket
        sizes = [0] * len(entries)
        groups: dict[str, list[int]] = defaultdict(list)
        for index, entry in enumerate(entries):
            groups[entry.group].append(index)

        async def write(entry: Membership) -> int:
            subject = self._subject(entry.group, owner, entry.member.key)
            if present:
                return await bucket.write(Outgoing(subject, msgspec.json.encode(entry)))
            return await bucket.purge(subject)

        async def measure(group: str) -> None:
            indexes = groups[group]
            size = await bucket.count_subjects(self._subject(group))
            # The count follows all writes, so undo the later entries to get the size after each.
            for later, index in enumerate(reversed(indexes)):
                sizes[index] = max(1, size - later) if present else size + later
            # Nodes that join an empty group together count each other's members, so none would see
            # a size of 1. The node that wrote the oldest member therefore reports the first join.
            if present and size > len(indexes):
                oldest = await bucket.get(next_by_subj=self._subject(group))
                if oldest and oldest.seq in sequences:
                    sizes[indexes[0]] = 1

        if owner not in self._nonces:
            await self._mark(owner, owns_entries=True)  # lets others clean up after a crash
        sequences = set(await map_concurrently(write, entries))
        await map_concurrently(measure, groups)
        remaining = present or await bucket.get(next_by_subj=self._subject(owner=owner))
        await self._mark(owner, owns_entries=bool(remaining))
        return sizes

    async def sizes(self, groups: Sequence[str]) -> list[int]:
        """See `PresenceStore.sizes`."""
        return await map_concurrently(self._bucket.count_subjects, map(self._subject, groups))

    async def page(self, group: str, after: str, limit: int) -> PresencePage:
        """See `PresenceStore.page`."""
        keys = [key for _, key in await self._list(self._subject(group))]
        page = heapq.nsmallest(limit, (key for key in keys if key > after))
        users = {key.partition(",")[0] for key in keys} - {""}
        return PresencePage([Member.from_key(key) for key in page], len(keys), len(users))

    async def owned_by(self, owner: str) -> list[Membership]:
        """See `PresenceStore.owned_by`."""
        rows = await self._list(self._subject(owner=owner))
        # A node can crash between its mark and its first entry. No update would ever remove that
        # mark, and audits would keep listing the node as an owner.
        if not rows:
            await self._mark(owner, owns_entries=False)
        return [Membership(group, Member.from_key(key)) for group, key in rows]

    async def audit(self, owner: str) -> tuple[bool, set[str]]:
        """See `PresenceStore.audit`."""
        rows = self._bucket.scan(f"{self._bucket.root}.owner.*")
        nonces = {row.subject.rpartition(".")[2]: row.data async for row in rows}
        intact = owner not in self._damaged and nonces.get(owner) == self._nonces.get(owner)
        self._nonces = nonces
        self._damaged = set()
        return intact, set(nonces)

    def _subject(self, group: str = "", owner: str = "", member: str = "") -> str:
        """Return a membership's key, with wildcards for the parts left out."""
        tokens = (escape(part) or "*" for part in (group, owner, member))
        short = (token if len(token) <= _MAX_TOKEN else f"#{digest(token)}" for token in tokens)
        return f"{self._bucket.root}.member.{'.'.join(short)}"

    async def _list(self, pattern: str) -> list[tuple[str, str]]:
        """Return the group and `Member.key` of each match."""
        rows = []
        for subject in await self._bucket.list_subjects(pattern):
            if "#" not in subject:
                _, group, _, key = subject.rsplit(".", 3)
                rows.append((unquote(group), unquote(key)))
            elif found := await self._bucket.get(last_by_subj=subject):
                group, member = msgspec.json.decode(found.data, type=tuple[str, Member])
                rows.append((group, member.key))
        return rows

    async def _mark(self, owner: str, *, owns_entries: bool) -> None:
        subject = f"{self._bucket.root}.owner.{owner}"
        found = await self._bucket.get(last_by_subj=subject)
        # Every update replaces the nonce. If it is not the last that this node saw, then a write or
        # its reply was lost, or another node has changed the owner's entries.
        if (found.data if found else None) != self._nonces.pop(owner, None):
            self._damaged.add(owner)
        if owns_entries:
            nonce = secrets.token_bytes(8)
            await self._bucket.write(Outgoing(subject, nonce))
            self._nonces[owner] = nonce
        else:
            await self._bucket.purge(subject)
