"""One node's part in the cluster: heartbeats, and requests that run on every node."""

from __future__ import annotations

import asyncio
import heapq
import itertools
import logging
import math
import secrets
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

from tidegate._internal.activity import Sleeper
from tidegate._internal.tasks import Jobs
from tidegate.errors import BrokerUnavailable, RevocationLimitExceeded
from tidegate.gateway.brokers.features import supports
from tidegate.gateway.cluster.base import ClusterStores, NodeInfo, Revocation, RevocationStore
from tidegate.gateway.cluster.member_lists import MemberLists
from tidegate.gateway.cluster.memory import MemoryController, MemoryPresence
from tidegate.gateway.cluster.messages import (
    Disconnect,
    ListChannels,
    ListStreams,
    Message,
    ReadStats,
    RecountUsers,
    Reply,
    Revoke,
)
from tidegate.gateway.cluster.presence import PresenceTracker
from tidegate.gateway.cluster.revocations import RevocationSync
from tidegate.gateway.cluster.stats import NodeStats, read_stats
from tidegate.gateway.cluster.user_limit import UserLimit
from tidegate.gateway.streams.listings import ChannelList, ChannelState, StreamList, describe_stream

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from tidegate._internal.health import Problems
    from tidegate.gateway.access.access import Access
    from tidegate.gateway.brokers.base import Broker
    from tidegate.gateway.cluster.messages import Request
    from tidegate.gateway.cluster.presence import PresenceOptions
    from tidegate.gateway.node.node import Node
    from tidegate.gateway.streams.registry import OpenStream, StreamRegistry
    from tidegate.stream import Drain


_log = logging.getLogger("tidegate.gateway")

_REPLY_SECONDS: Final = 2.0
"""How long a request waits for the other nodes' replies."""

_LEAVE_SECONDS: Final = 5.0
"""How long leaving the cluster may delay a shutdown, while the broker is available."""

_OUTAGE_LEAVE_SECONDS: Final = 0.25
"""The same while it is not. The node's entries then expire."""

_BATCH_SECONDS: Final = 0.02
"""Changes of presence and of user counts collect for this long, to share one broker call."""

_RETRY_SECONDS: Final = 0.5
"""The pause before a failed background job runs again."""

_MAX_TASKS: Final = 256
"""With this many tasks running, further control requests are handled one at a time."""


def open_stores(broker: Broker) -> AbstractAsyncContextManager[ClusterStores]:
    """Open a started broker's cluster state, or the in-memory default if it has none."""
    if supports(broker, "has_cluster_stores"):
        open_own = cast("Any", broker).open_cluster_stores
        stores: AbstractAsyncContextManager[ClusterStores] = open_own()
        return stores
    revocations = broker if isinstance(broker, RevocationStore) else None
    return nullcontext(ClusterStores(MemoryController(), MemoryPresence(), revocations))


class Coordinator(Sleeper):
    """A node's access to its cluster, as ``gateway.cluster``. It lasts until the gateway stops.

    Its methods raise `BrokerUnavailable` if the other nodes cannot be contacted.
    """

    def __init__(
        self,
        stores: ClusterStores,
        node: Node,
        *,
        streams: StreamRegistry,
        access: Access,
        drain: Drain,
        presence: PresenceOptions,
        per_user: int | None,
        shared: bool,
        since: float,
    ) -> None:
        self.stores = stores
        self.member_lists = MemberLists(stores.presence)
        self._id = secrets.token_hex(6)
        self._node = node
        self._streams = streams
        self._access = access
        self._drain = drain
        self._ttl = presence.ttl
        self._shared = shared
        self._since = since
        self._timers = Jobs(_log)  # they pause while the node sleeps
        self._tasks = Jobs(_log)  # they wait for work
        self._nodes: list[NodeInfo] = []  # at the last heartbeat
        self._unaudited = False  # presence has not been compared with them yet
        self._asleep = False
        self._lists_streams = False  # whether this node's last heartbeat showed any stream
        self._unlisted_stream = asyncio.Event()  # set when a stream opens although it showed none
        self._request_ids = itertools.count(1)
        self._waiting: dict[tuple[int, str], asyncio.Future[Reply]] = {}
        self._limit = None
        if shared and per_user is not None:
            self._limit = UserLimit(per_user, stores.presence, self._announce_recount)
        self._tracker = PresenceTracker(
            self._id,
            stores.presence,
            streams=streams,
            namespaces=node.namespaces,
            options=presence,
            limit=self._limit,
        )
        self._revocations = None
        if stores.revocations is not None:
            self._revocations = RevocationSync(stores.revocations, access.revocations, streams)

    @asynccontextmanager
    async def run(self) -> AsyncIterator[None]:
        """Join the cluster and load its revocations; leave it on exit."""
        await self._join()
        timer = partial(self._repeat, self._timers, self._ttl / 10)
        if self._revocations is not None:
            timer("The revocation sync", self._revocations.sync)
        if self._shared:
            timer("The node heartbeat", self._heartbeat)
            timer("Sharing the ticket key", self._share_secret)
            self._repeat(self._tasks, 0.0, "The control inbox", self._receive)
        if self._limit is not None:
            self._streams.user_limit_reached = self._limit.is_reached
            self._repeat(self._tasks, _BATCH_SECONDS, "The user limit refresh", self._limit.refresh)
        if self._tracker.enabled:
            self._streams.on_change = self._record_stream
            self._start_presence_jobs()
        if self._tracker.reports_departures:
            self._repeat(self._tasks, _BATCH_SECONDS, "Waking other nodes", self._wake_others)
        node = self._node
        node.health.sources.append(self._find_problems)
        node.activity.parts.append(self)
        node.activity.uses.append(self._streams.__len__)
        try:
            yield
        finally:
            node.activity.parts.remove(self)
            node.health.sources.remove(self._find_problems)
            await self._leave()

    async def plan_sleep(self) -> float:
        """Stay awake while another node needs this one's relay, or its cleanup after a crash."""
        idle = self._node.can_sleep and self._tracker.settled and not self._timers.problem
        if not idle or self._is_needed():
            return 0.0
        self._nodes = await self._register()  # the last heartbeat may be long ago
        # A crashed node has left that list before an audit has noticed its members.
        if self._is_needed() or await self._tracker.has_foreign_members():
            return 0.0
        return math.inf

    async def sleep(self) -> None:
        """Leave the cluster. Credentials are then not checked until revocations are reloaded."""
        self._asleep = True
        self._access.prepare = self._node.wake
        await self._timers.pause()
        await self.stores.controller.leave(self._id)

    async def wake(self) -> None:
        """Join the cluster again."""
        if self._asleep:
            await self._join()
            self._asleep = False
            self._access.prepare = None
            self._timers.resume()
            self._node.losses.suspect()

    def recheck_revocations(self) -> None:
        """Let the next sync compare all of this node's revocations with the store."""
        if self._revocations is not None:
            self._revocations.mark_stale()

    async def nodes(self) -> list[NodeInfo]:
        """List the nodes that are running and awake, ordered by name."""
        await self._node.wake()
        return await self._register()

    async def streams(self, *, after: str = "", limit: int = 100) -> StreamList:
        """List a page of all nodes' streams by id. ``after`` is the previous page's ``next``."""
        replies, unreachable = await self._ask_all(ListStreams(after, limit))
        found = (stream for reply in replies for stream in reply.streams)
        page = heapq.nsmallest(limit, found, key=lambda stream: stream.id)
        cursor = page[-1].id if page and len(page) == limit else None
        return StreamList(page, sum(reply.count for reply in replies), cursor, unreachable)

    async def channels(self) -> ChannelList:
        """List the channels that have subscribers on any node."""
        replies, unreachable = await self._ask_all(ListChannels())
        merged: dict[str, ChannelState] = {}
        for state in (state for reply in replies for state in reply.channels):
            first = merged.setdefault(state.channel, state)
            if first is not state:
                first.subscribers += state.subscribers
        return ChannelList(list(merged.values()), unreachable)

    async def stats(self) -> tuple[list[NodeStats], list[str]]:
        """Return every node's counters, and the names of the nodes that did not reply."""
        replies, unreachable = await self._ask_all(ReadStats())
        return [reply.stats for reply in replies if reply.stats], unreachable

    async def disconnect(self, stream_id: str | None, user: str | None) -> int:
        """Close a stream, or a user's streams, on any node. Return how many were closed."""
        request = Disconnect(stream_id, user)
        if self._streams.get(stream_id or "") is not None:
            return (await self._handle(request)).count
        replies, _ = await self._ask_all(request)
        return sum(reply.count for reply in replies)

    async def revoke(self, kind: str, name: str, until: float) -> int:
        """Store a revocation and apply it on all nodes. Return how many streams were closed."""
        return await self._distribute(self._access.revocations.build_revocation(kind, name, until))

    async def unrevoke(self, kind: str, name: str) -> bool:
        """Lift a revocation on all nodes. Return whether there was one."""
        await self._node.wake()
        if self._revocations is not None:
            # Another node may have stored the revocation since the last poll.
            await self._revocations.reload()
        tombstone = self._access.revocations.build_tombstone(kind, name)
        if tombstone is not None:
            await self._distribute(tombstone)
        return tombstone is not None

    async def _distribute(self, entry: Revocation) -> int:
        until = None if entry.until == math.inf else entry.until
        request = Revoke(entry.kind, entry.name, until, entry.revoked_at, entry.lifted_before)
        # This node goes first, so that it is protected even if the broker is unavailable.
        is_kept = self._access.revocations.add(entry)
        closed = await self._dismiss(entry)
        if not is_kept:
            # For a revocation that has lapsed, the other nodes close the streams and keep nothing.
            lapsed = msgspec.structs.replace(request, until=0.0)
            with suppress(BrokerUnavailable):  # that error would say that the revocation applies
                await self._ask_peers(lapsed)
            raise RevocationLimitExceeded(self._access.revocations.size)
        if self._revocations is not None:
            await self._revocations.save(entry)
        replies, _ = await self._ask_peers(request)
        return closed + sum(reply.count for reply in replies)

    async def _dismiss(self, entry: Revocation) -> int:
        """Close this node's streams that an entry revokes, and return their number."""
        find = self._streams.of_user if entry.kind == "user" else self._streams.of_token
        return 0 if entry.lifted else await self._streams.dismiss(find(entry.name))

    def _repeat(
        self, jobs: Jobs, pause: float, what: str, job: Callable[[], Awaitable[None]]
    ) -> None:
        jobs.repeat(what, job, pause, wait_first=True, retry=_RETRY_SECONDS, periodic=pause > 0)

    def _start_presence_jobs(self) -> None:
        pause = _BATCH_SECONDS if self._shared else 0.0
        self._repeat(self._tasks, pause, "The presence update", self._tracker.write_changes)
        self._tasks.repeat("A presence callback", self._tracker.run_callback, 0.0)

    def _record_stream(self, stream: OpenStream, present: bool) -> None:
        self._tracker.record(stream, present)
        if present and not self._lists_streams:
            self._unlisted_stream.set()

    async def _wake_others(self) -> None:
        """Others may sleep while this node lists no streams, but must clean up if it crashes."""
        await self._unlisted_stream.wait()
        if wake_others := getattr(self.stores.controller, "wake_others", None):
            await wake_others()
        self._unlisted_stream.clear()

    def _is_needed(self) -> bool:
        """Return whether another node depends on this one staying awake.

        A node without a relay gets its events through the relays of others. A node with streams
        leaves them in the presence store if it crashes, and another node must report them gone.
        """
        return any(
            not node.relay or (node.streams and self._tracker.reports_departures)
            for node in self._nodes
            if node.id != self._id
        )

    def _find_problems(self) -> Problems:
        errors = self._timers.recent_error, self._tasks.recent_error
        return {"cluster state": errors[0].problem or errors[1].problem}

    async def _join(self) -> None:
        # Register first: a concurrent revocation is then either loaded or sent to this node.
        self._nodes = await self._register()
        self._unaudited = False
        self._tracker.schedule_audit({node.id for node in self._nodes})
        await self._share_secret()
        if self._revocations is not None:
            await self._revocations.sync()

    async def _register(self) -> list[NodeInfo]:
        info = NodeInfo(
            id=self._id,
            name=self._node.name,
            since=round(self._since, 3),
            streams=len(self._streams),
            channels=self._node.statistics().channels,
            draining=self._drain.draining,
            relay=bool(self._node.activity.relays),
        )
        self._lists_streams = info.streams > 0
        nodes = await self.stores.controller.heartbeat(info, self._ttl / 3)
        return sorted(nodes, key=lambda node: (node.name, node.id))

    async def _heartbeat(self) -> None:
        # The audit uses the previous heartbeat's nodes, so that it is sent together with this one.
        if self._unaudited:
            self._unaudited = False
            self._tracker.schedule_audit({node.id for node in self._nodes})
        self._nodes = await self._register()
        self._unaudited = True

    async def _share_secret(self) -> None:
        tickets = self._access.tickets
        if tickets.generated:
            tickets.set_secret(await self.stores.controller.share_secret(tickets.secret))

    async def _leave(self) -> None:
        self._streams.on_change = self._streams.user_limit_reached = self._access.prepare = None
        seconds = _LEAVE_SECONDS if self._node.available else _OUTAGE_LEAVE_SECONDS
        try:
            async with asyncio.timeout(seconds):
                if self._tracker.enabled:
                    # Without a lifespan, a server stops the node by cancelling every task.
                    if all(task.cancelling() for task in self._tasks.running):
                        await self._tasks.cancel_tasks()
                        self._start_presence_jobs()
                    await self._tracker.withdraw()
                await self._timers.cancel_tasks()
                await self._tasks.cancel_tasks()
                if not self._asleep:
                    await self.stores.controller.leave(self._id)
        except TimeoutError, BrokerUnavailable:
            _log.warning("stopping with presence updates or callbacks unfinished")
        finally:
            self._tasks.cancel()
            await self.member_lists.close()
            await self._timers.cancel_tasks()
            await self._tasks.cancel_tasks()

    async def _peers(self) -> dict[str, str]:
        return {node.id: node.name for node in await self.nodes() if node.id != self._id}

    async def _send(
        self, node_ids: list[str], body: Request | RecountUsers | Reply, request_id: int = 0
    ) -> None:
        await self.stores.controller.send(
            node_ids, msgspec.json.encode(Message(self._id, request_id, body))
        )

    async def _announce_recount(self, users: list[str]) -> None:
        await self._send(list(await self._peers()), RecountUsers(users))

    async def _ask_all(self, request: Request) -> tuple[list[Reply], list[str]]:
        local = await self._handle(request)
        replies, unreachable = await self._ask_peers(request)
        return [local, *replies], unreachable

    async def _ask_peers(self, request: Request) -> tuple[list[Reply], list[str]]:
        """Return the replies, and the names of the nodes that sent none in time."""
        peers = await self._peers()
        if not peers:
            return [], []
        request_id = next(self._request_ids)
        futures = {peer: asyncio.Future[Reply]() for peer in peers}
        self._waiting.update({(request_id, peer): future for peer, future in futures.items()})
        try:
            await self._send(list(peers), request, request_id)
            done, _ = await asyncio.wait(futures.values(), timeout=_REPLY_SECONDS)
        finally:
            for peer in peers:
                self._waiting.pop((request_id, peer), None)
        unreachable = [peers[peer] for peer, future in futures.items() if future not in done]
        if unreachable:
            _log.warning("no reply to %s from nodes %a", type(request).__name__, unreachable)
        return [future.result() for future in done], unreachable

    async def _receive(self) -> None:
        for raw in await self.stores.controller.receive(self._id):
            try:
                message = msgspec.json.decode(raw, type=Message)
            except msgspec.DecodeError as error:
                _log.warning("ignoring an unknown control message: %s", error)
                continue
            body = message.body
            if isinstance(body, Reply):
                if future := self._waiting.pop((message.id, message.sender), None):
                    future.set_result(body)
            elif isinstance(body, RecountUsers):
                if self._limit is not None:
                    self._limit.recount(body.users)
            elif len(self._tasks.running) < _MAX_TASKS:
                self._tasks.spawn(self._respond(message, body), "control request")
            else:
                # A request must not be dropped, so at the limit it delays the inbox instead.
                await self._respond(message, body)

    async def _respond(self, message: Message, request: Request) -> None:
        reply = await self._handle(request)
        with suppress(BrokerUnavailable):  # The sender reports the missing reply.
            await self._send([message.sender], reply, message.id)

    async def _handle(self, request: Request) -> Reply:
        streams = self._streams
        match request:
            case ListStreams():
                node = self._node.name if self._shared else None
                page = streams.page(after=request.after, limit=request.limit)
                return Reply(len(streams), [describe_stream(stream, node) for stream in page])
            case ListChannels():
                return Reply(
                    channels=[
                        ChannelState(local.name, local.chain.epoch, local.chain.head, local.streams)
                        for local in self._node.channels()
                    ]
                )
            case ReadStats():
                stats = read_stats(
                    self._node,
                    self._id,
                    since=self._since,
                    streams=streams.count_clients(),
                    draining=self._drain.draining,
                )
                return Reply(stats=stats)
            case Disconnect():
                if request.user is not None:
                    return Reply(await streams.disconnect_user(request.user))
                found = streams.get(request.stream_id or "")
                return Reply(await streams.disconnect([found] if found else []))
            case Revoke():
                until = math.inf if request.until is None else request.until
                entry = Revocation(
                    request.kind, request.name, until, request.revoked_at, request.lifted_before
                )
                self._access.revocations.merge([entry])
                return Reply(await self._dismiss(entry))
