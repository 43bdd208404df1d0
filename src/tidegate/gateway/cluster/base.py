"""The protocols a backend implements, beside `Broker`, to share state between nodes.

Every method has a timeout and raises `BrokerUnavailable` on failure. A failed call may still take
effect. A store may lose data: running nodes detect that and write their state again.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol, runtime_checkable
from urllib.parse import quote, unquote

import msgspec

from tidegate._internal.results import encodable

if TYPE_CHECKING:
    from collections.abc import Sequence


USER_GROUP: Final = "user/"
"""Prefix of the group holding a user's streams. Channel names cannot contain a slash."""


class Revocation(NamedTuple):
    """The state of a revoked token or user.

    A lifted revocation is kept as a tombstone, so that a node with an older copy cannot restore it.

    Attributes:
        kind: ``"token"`` or ``"user"``.
        name: the id.
        until: the Unix time at which the record lapses; may be infinite.
        revoked_at: when it was last revoked, in Unix milliseconds.
        lifted_before: revocations made before this time are lifted.
    """

    kind: str
    name: str
    until: float
    revoked_at: int = 0
    lifted_before: int = 0

    @property
    def lifted(self) -> bool:
        """Whether this is a tombstone."""
        return self.lifted_before > self.revoked_at

    def merge(self, other: Revocation) -> Revocation:
        """Combine two copies. Of those revoked since the last lift, the later ``until`` wins."""
        lifted_before = max(self.lifted_before, other.lifted_before)
        # The pairs compare by their flag first, so a copy in force wins over a lifted copy.
        _, until = max(
            (revocation.revoked_at >= lifted_before, revocation.until)
            for revocation in (self, other)
        )
        revoked_at = max(self.revoked_at, other.revoked_at)
        return Revocation(self.kind, self.name, until, revoked_at, lifted_before)


@encodable
class NodeInfo(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A node at its last heartbeat. The id changes on every start; the name need not be unique.

    ``relay`` is true if the node relays an outbox to itself, and so needs no other node awake.
    """

    id: str
    name: str
    since: float
    streams: int
    channels: int
    draining: bool
    relay: bool = False


@dataclass(frozen=True, slots=True)
class Member:
    """A stream's id and its user, who is null for an anonymous stream."""

    id: str
    user: str | None

    @property
    def key(self) -> str:
        """An ASCII sort key and paging cursor that keeps a user's streams together."""
        return f"{quote(self.user or '', safe='')},{self.id}"

    @classmethod
    def from_key(cls, key: str) -> Member:
        """Invert `key`."""
        user, _, stream = key.partition(",")
        return cls(stream, unquote(user) or None)


class Membership(NamedTuple):
    """A member of a group: a channel, or the streams of one user."""

    group: str
    member: Member


@dataclass(slots=True)
class PresencePage:
    """A page of members, the total streams and distinct users, and the next page's cursor."""

    members: list[Member]
    count: int
    users: int
    next: str | None = None


class Controller(Protocol):
    """The node registry and at-most-once messages between nodes."""

    async def heartbeat(self, node: NodeInfo, ttl: float) -> list[NodeInfo]:
        """Register ``node`` for ``ttl`` seconds and return all live nodes, including it."""

    async def leave(self, node_id: str) -> None:
        """Remove a node from the registry."""

    async def send(self, node_ids: Sequence[str], message: bytes) -> None:
        """Send a message to each of the nodes."""

    async def receive(self, node_id: str) -> list[bytes]:
        """Wait for messages to a node. May return none after a while."""

    async def share_secret(self, proposal: bytes) -> bytes:
        """Return the cluster's secret, storing ``proposal`` if there is none."""


@runtime_checkable
class RevocationStore(Protocol):
    """Keeps revocations across restarts."""

    async def add_revocation(self, revocation: Revocation) -> None:
        """Store a revocation, atomically combined with the stored one by `Revocation.merge`."""

    async def load_revocations(self) -> list[Revocation]:
        """Return all revocations, including lifted ones. Lapsed ones may be omitted."""


@runtime_checkable
class SharedRevocationStore(RevocationStore, Protocol):
    """A `RevocationStore` that other nodes write to as well."""

    async def poll_revocations(self) -> list[Revocation] | None:
        """Return those added since the last poll, or ``None`` if a full load is needed.

        That is the case on the first poll and after the store lost data.
        """


class PresenceStore(Protocol):
    """Group memberships, each owned by the node that holds the stream."""

    async def update(
        self, owner: str, entries: Sequence[Membership], *, present: bool
    ) -> list[int]:
        """Add or remove entries idempotently; return the group's size right after each one."""

    async def sizes(self, groups: Sequence[str]) -> list[int]:
        """Return the number of members of each group."""

    async def page(self, group: str, after: str, limit: int) -> PresencePage:
        """Return the totals and up to ``limit`` members whose `Member.key` follows ``after``."""

    async def owned_by(self, owner: str) -> list[Membership]:
        """Return all entries of a node."""

    async def audit(self, owner: str) -> tuple[bool, set[str]]:
        """Return whether the calling node's entries are intact, and all nodes that own entries.

        They are not intact if, since the last audit, an update was lost or another node
        removed some.
        """


class ClusterStores(NamedTuple):
    """What a broker's optional ``open_cluster_stores()`` async context manager yields.

    Without a revocation store, revocations are kept in each node's memory only.
    """

    controller: Controller
    presence: PresenceStore
    revocations: RevocationStore | None = None
