"""Writes this node's streams to the presence store and reports what changes as a result."""

from __future__ import annotations

import asyncio
import inspect
import logging
import secrets
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from tidegate.backends.cleanup.django_connections import await_with_connections
from tidegate.errors import BrokerUnavailable, InvalidChannelName, InvalidEvent, UnknownNamespace
from tidegate.gateway.cluster.base import USER_GROUP, Member, Membership
from tidegate.gateway.names import checked_name
from tidegate.gateway.publish.publishing import Publishable
from tidegate.gateway.streams.addresses import is_loopback

if TYPE_CHECKING:
    from collections.abc import Awaitable, Iterator, Sequence

    from tidegate.gateway.cluster.base import PresenceStore
    from tidegate.gateway.cluster.user_limit import UserLimit
    from tidegate.gateway.namespaces import Namespace, Namespaces
    from tidegate.gateway.streams.registry import OpenStream, StreamRegistry


_log = logging.getLogger("tidegate.gateway")

JOIN: Final = "presence_join"
LEAVE: Final = "presence_leave"

Callback = Callable[[str], object]
"""A function or coroutine function that takes a channel name or a user id."""

_BATCH: Final = 500
_MAX_CALLBACKS: Final = 100_000
_CALLBACK_SECONDS: Final = 10.0
# An outage empties the registry, so live nodes get a few heartbeats to register again.
_ABSENCES_BEFORE_REMOVAL: Final = 4


@dataclass(frozen=True, kw_only=True)
class PresenceOptions:
    """The gateway's presence settings, and how to publish join and leave events."""

    ttl: float
    publish: Callable[[list[Publishable]], Awaitable[Sequence[object]]]
    on_channel_occupied: Callback | None
    on_channel_vacated: Callback | None
    on_user_offline: Callback | None


@dataclass
class _Batch:
    owner: str
    entries: list[Membership]
    present: bool
    attempts: int = 0
    id: str = field(default_factory=lambda: secrets.token_hex(8))


class PresenceTracker:
    """Holds only the changes not yet written, so an idle stream costs it no memory.

    A stream that closes before it was written cancels out. That bounds the backlog during an
    outage by the streams open now plus those open when it began.
    """

    def __init__(
        self,
        node_id: str,
        store: PresenceStore,
        *,
        streams: StreamRegistry,
        namespaces: Namespaces,
        options: PresenceOptions,
        limit: UserLimit | None,
    ) -> None:
        self._id = node_id
        self._store = store
        self._streams = streams
        self._namespaces = namespaces
        self._options = options
        self._limit = limit
        self._all_channels = (
            options.on_channel_occupied is not None or options.on_channel_vacated is not None
        )
        self._any_channels = self._all_channels or namespaces.any_presence
        self.enabled = (
            self._any_channels or limit is not None or options.on_user_offline is not None
        )
        self._joined: dict[Membership, None] = {}
        self._left: dict[Membership, None] = {}
        self._batches: deque[_Batch] = deque()
        self._wake = asyncio.Event()
        self._idle = asyncio.Event()
        self._live: set[str] | None = None  # the nodes for the next audit, if that is due
        # For each node that owns entries but is not live, how many audits in a row have found that.
        self._absences: dict[str, int] = {}
        self._damaged = False  # this node's stored entries may differ from its streams
        self._closing = False
        self._callbacks: asyncio.Queue[tuple[Callback, str]] = asyncio.Queue(_MAX_CALLBACKS)

    @property
    def settled(self) -> bool:
        """Whether no change is left to write, and no dead node's streams are left to remove."""
        pending = self._joined or self._left or self._batches or self._absences or self._damaged
        return not pending and self._callbacks.empty()

    @property
    def reports_departures(self) -> bool:
        """Whether the application would notice if a dead node's streams stayed in the store."""
        return self._any_channels or self._options.on_user_offline is not None

    async def has_foreign_members(self) -> bool:
        """Return whether the store has another node's streams, whose departure would matter."""
        if not self.reports_departures:
            return False
        intact, owners = await self._store.audit(self._id)
        if not intact:
            self._damaged = True  # The store reports damage only once, so keep it for `_audit`.
        return bool(owners - {self._id})

    def record(self, stream: OpenStream, present: bool) -> None:
        """Queue the changes for a stream that opened or closed."""
        queue, opposite = (self._joined, self._left) if present else (self._left, self._joined)
        for entry in self._memberships(stream):
            if entry in opposite:
                del opposite[entry]
            else:
                queue[entry] = None
                self._wake.set()

    def schedule_audit(self, live: set[str]) -> None:
        """Check the store against this node's streams and the ``live`` nodes of a heartbeat."""
        self._live = live
        self._wake.set()

    async def write_changes(self) -> None:
        """Wait for changes and write them. After a failure, the next call resumes."""
        await self._wake.wait()
        self._wake.clear()
        try:
            await self._flush()
            live = self._live
            self._live = None
            if live is not None and not self._closing:
                await self._audit(live)
                await self._flush()
        except Exception:
            # In an outage, live nodes cannot register either, so their absences do not count.
            self._absences.clear()
            self._wake.set()
            raise
        if not self._wake.is_set():
            self._idle.set()

    async def run_callback(self) -> None:
        """Wait for the next queued callback and run it."""
        callback, name = await self._callbacks.get()
        try:
            async with asyncio.timeout(_CALLBACK_SECONDS):
                result = callback(name)
                if inspect.isawaitable(result):
                    await await_with_connections(lambda: result)
        except Exception, asyncio.CancelledError:
            if (task := asyncio.current_task()) is not None and task.cancelling():
                raise
            _log.exception("the presence callback for %a failed", name)
        finally:
            self._callbacks.task_done()

    async def withdraw(self) -> None:
        """Remove this node's remaining streams and wait for the resulting callbacks."""
        self._closing = True
        for stream in self._streams:
            self.record(stream, present=False)
        self._idle.clear()
        self._wake.set()
        await self._idle.wait()
        await self._callbacks.join()

    def _memberships(self, stream: OpenStream) -> Iterator[Membership]:
        member = Member(stream.id, stream.user or None)
        for name in dict.fromkeys(stream.channels) if self._any_channels else ():
            options = self._find_namespace(name)
            if options and (self._all_channels or options.presence or options.join_leave):
                yield Membership(name, member)
        limited = self._limit is not None and not is_loopback(stream.address)
        if stream.user and (limited or self._options.on_user_offline is not None):
            yield Membership(USER_GROUP + stream.user, member)

    def _find_namespace(self, name: str) -> Namespace | None:
        """Return ``None`` for sessions, user groups and unknown namespaces."""
        try:
            return None if "/" in name else self._namespaces.of(checked_name(name))
        except InvalidChannelName, UnknownNamespace:
            return None

    def _enqueue(self, owner: str, entries: list[Membership], *, present: bool) -> None:
        for start in range(0, len(entries), _BATCH):
            self._batches.append(_Batch(owner, entries[start : start + _BATCH], present))

    async def _flush(self) -> None:
        await self._write_batches()
        # Joins go first, so that a quick reconnect does not vacate its channel.
        self._enqueue(self._id, list(self._joined), present=True)
        self._enqueue(self._id, list(self._left), present=False)
        self._joined = {}
        self._left = {}
        await self._write_batches()

    async def _write_batches(self) -> None:
        while self._batches:
            batch = self._batches[0]
            batch.attempts += 1
            sizes = await self._store.update(batch.owner, batch.entries, present=batch.present)
            # The batch stays queued until its events are published. After a failure both steps are
            # repeated, which is safe: the update is idempotent, and each event has a key.
            await self._publish(batch)
            self._batches.popleft()
            self._report(batch, sizes)
            await asyncio.sleep(0)

    async def _publish(self, batch: _Batch) -> None:
        events = [
            Publishable(
                channel=group,
                type=JOIN if batch.present else LEAVE,
                data=member,
                idempotency_key=f"{batch.id}-{index}",
            )
            for index, (group, member) in enumerate(batch.entries)
            if (options := self._find_namespace(group)) and options.join_leave
        ]
        try:
            results = await self._options.publish(events) if events else ()
        except InvalidEvent as error:
            _log.warning("%d join or leave events were not published: %s", len(events), error)
            return
        for result in results:
            if isinstance(result, BrokerUnavailable):
                raise result

    def _report(self, batch: _Batch, sizes: list[int]) -> None:
        options = self._options
        due: dict[str, Callback | None] = {}
        for (group, _), size in zip(batch.entries, sizes, strict=True):
            if group.startswith(USER_GROUP):
                if self._limit is not None:
                    self._limit.observe(group.removeprefix(USER_GROUP), size, joined=batch.present)
                if size == 0:
                    due[group] = options.on_user_offline
            elif size == 0:
                due[group] = options.on_channel_vacated
            elif batch.present and (size == 1 or batch.attempts > 1):
                # A failed attempt may have added the first member.
                due[group] = options.on_channel_occupied
        try:
            for group, callback in due.items():
                if callback is not None:
                    self._callbacks.put_nowait((callback, group.removeprefix(USER_GROUP)))
        except asyncio.QueueFull:
            _log.error("dropping presence callbacks: %d are waiting already", _MAX_CALLBACKS)

    async def _audit(self, live: set[str]) -> None:
        intact, owners = await self._store.audit(self._id)
        if not intact:
            self._damaged = True
        if self._damaged:  # also from an earlier audit whose repair has not happened
            stored = set(await self._store.owned_by(self._id))
            streams = () if self._closing else self._streams
            actual = {entry for stream in streams for entry in self._memberships(stream)}
            self._joined.update(dict.fromkeys(actual - stored))
            self._left.update(dict.fromkeys(stored - actual))
            self._damaged = False
        self._absences = {node: self._absences.get(node, 0) + 1 for node in owners - live}
        # Each node that removes a dead node's entries also publishes their leave events, so only
        # the live node with the lowest id removes them.
        if self._id == min(live):
            for node, absences in self._absences.items():
                if absences >= _ABSENCES_BEFORE_REMOVAL:
                    self._enqueue(node, await self._store.owned_by(node), present=False)
