"""Cluster state within one process: the default for brokers that are not shared."""

from __future__ import annotations

import asyncio
import heapq
from collections import defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from tidegate._internal.clock import monotonic
from tidegate.gateway.cluster.base import Member, Membership, PresencePage

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.gateway.cluster.base import NodeInfo


_INBOX_SIZE: Final = 1000


class MemoryController:
    """A `Controller` for the nodes of one event loop."""

    def __init__(self) -> None:
        self._nodes: dict[str, tuple[NodeInfo, float]] = {}
        self._inboxes: dict[str, asyncio.Queue[bytes]] = defaultdict(
            lambda: asyncio.Queue(_INBOX_SIZE)
        )
        self._secret = b""

    async def heartbeat(self, node: NodeInfo, ttl: float) -> list[NodeInfo]:
        """See `Controller.heartbeat`."""
        now = monotonic()
        self._nodes[node.id] = node, now + ttl
        return [info for info, expires in self._nodes.values() if expires > now]

    async def leave(self, node_id: str) -> None:
        """See `Controller.leave`."""
        self._nodes.pop(node_id, None)
        self._inboxes.pop(node_id, None)

    async def send(self, node_ids: Sequence[str], message: bytes) -> None:
        """See `Controller.send`."""
        for node_id in self._nodes.keys() & node_ids:
            with suppress(asyncio.QueueFull):
                self._inboxes[node_id].put_nowait(message)

    async def receive(self, node_id: str) -> list[bytes]:
        """See `Controller.receive`."""
        return [await self._inboxes[node_id].get()]

    async def share_secret(self, proposal: bytes) -> bytes:
        """See `Controller.share_secret`."""
        self._secret = self._secret or proposal
        return self._secret


class MemoryPresence:
    """A `PresenceStore` for the nodes of one event loop."""

    def __init__(self) -> None:
        self._groups: dict[str, dict[str, str]] = {}  # group -> member key -> owner
        self._users: dict[str, dict[str, int]] = {}  # group -> user -> streams

    async def update(
        self, owner: str, entries: Sequence[Membership], *, present: bool
    ) -> list[int]:
        """See `PresenceStore.update`."""
        sizes = []
        for group, member in entries:
            members = self._groups.setdefault(group, {})
            users = self._users.setdefault(group, {})
            before = len(members)
            if present:
                members[member.key] = owner
            else:
                members.pop(member.key, None)
            if member.user and (streams := users.pop(member.user, 0) + len(members) - before):
                users[member.user] = streams
            if not members:
                del self._groups[group], self._users[group]
            sizes.append(len(members))
        return sizes

    async def sizes(self, groups: Sequence[str]) -> list[int]:
        """See `PresenceStore.sizes`."""
        return [len(self._groups.get(group, ())) for group in groups]

    async def page(self, group: str, after: str, limit: int) -> PresencePage:
        """See `PresenceStore.page`."""
        members = self._groups.get(group, {})
        keys = heapq.nsmallest(limit, (key for key in members if key > after))
        return PresencePage(
            [Member.from_key(key) for key in keys], len(members), len(self._users.get(group, ()))
        )

    async def owned_by(self, owner: str) -> list[Membership]:
        """See `PresenceStore.owned_by`."""
        return [
            Membership(group, Member.from_key(key))
            for group, members in self._groups.items()
            for key, node in members.items()
            if node == owner
        ]

    async def audit(self, owner: str) -> tuple[bool, set[str]]:
        """See `PresenceStore.audit`. No write is lost, and no node dies without the store."""
        return True, {owner}
