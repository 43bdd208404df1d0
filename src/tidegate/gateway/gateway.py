"""`Gateway`: the gateway service as an ASGI application."""

from __future__ import annotations

import logging
import math
import random
import time
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Any, Final, Self

from tidegate.channel.budget import history_budget
from tidegate.channel.event import encode_json
from tidegate.channel.options import checked_integer
from tidegate.config import AccessConfig, Config, load_config
from tidegate.errors import BrokerUnavailable, ConfigError, InvalidEvent
from tidegate.gateway.access.access import is_own_origin
from tidegate.gateway.access.configured import access_of
from tidegate.gateway.access.grant import id_to_text
from tidegate.gateway.addresses import LOOPBACK, Proxies
from tidegate.gateway.brokers.base import PublishError
from tidegate.gateway.cluster.coordinator import Coordinator, open_stores
from tidegate.gateway.cluster.presence import PresenceOptions
from tidegate.gateway.cursor import MAX_SLOTS
from tidegate.gateway.limits import StreamLimits
from tidegate.gateway.names import checked_name
from tidegate.gateway.namespaces import Namespaces
from tidegate.gateway.node import Node
from tidegate.gateway.open_streams import OpenStream, OpenStreams
from tidegate.gateway.pacing import Pacer
from tidegate.gateway.payloads import ChannelState
from tidegate.gateway.publishing import (
    Publishable,
    checked_tags,
    encode_event,
    publish_all,
    published,
)
from tidegate.gateway.routes import GatewayRoutes
from tidegate.gateway.snapshots import on_one_line
from tidegate.gateway.streams import StreamSubscription
from tidegate.gateway.subscription import StreamRequest
from tidegate.stream import STATE_KEY, Drain
from tidegate.stream.engine import MAX_BACKLOG_BYTES, engine_of_loop
from tidegate.workers import warn_if_several_workers

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
    from pathlib import Path
    from uuid import UUID

    from starlette.requests import Request
    from starlette.routing import Route
    from starlette.types import Receive, Scope, Send

    from tidegate.gateway.access.access import Access, Authorize, MayCall
    from tidegate.gateway.access.grant import Grant
    from tidegate.gateway.admin_payloads import StreamInspector
    from tidegate.gateway.brokers.base import (
        Broker,
        Head,
        HistoryPage,
        PublishRequest,
        PublishResult,
        Snapshot,
    )
    from tidegate.gateway.cluster.base import PresencePage
    from tidegate.gateway.cluster.presence import Callback
    from tidegate.gateway.namespaces import Namespace
    from tidegate.gateway.publishing import Published
    from tidegate.metrics import Metrics, Readings
    from tidegate.stream import EventStream
    from tidegate.stream.refusal import RefusalForm

__all__ = ["Gateway"]

_log = logging.getLogger("tidegate.gateway")

_MIB: Final = 1024 * 1024
_DRAIN_SECONDS: Final = 10.0
_LIMITS: Final = StreamLimits()


class Gateway:
    """Publishes and streams channels through a broker that other nodes may share.

    Enter it in your application's lifespan, then mount it or add its ``routes`` to yours. Served
    directly, it handles the lifespan itself. Exiting closes all streams and stops the broker. It
    can be entered again, also on another event loop.

    Args:
        broker: a URL or an unstarted `Broker`. The gateway starts and stops it.
        namespaces: channel options. If any are given, unknown namespaces are rejected.
        node: the node's name; random by default.
        heartbeat: see `EventStream`, also for ``retry_ms``, ``write_timeout``, ``max_age`` and
            ``refusal``.
        drain: closes streams at shutdown. By default the gateway manages its own. Await
            ``gateway.drain()`` to start draining.
        drain_seconds: the period over which its own drain closes streams. Defaults to 10 with a
            shared broker, and otherwise to 0 because clients have no other node.
        max_body_bytes: the request body size limit.
        max_event_bytes: the size limit of an event's data and metadata as JSON.
        max_channels: the channel limit per HTTP stream, at most 200.
        limits: stream limits per user, address and second.
        trusted_proxies: networks or addresses whose ``X-Forwarded-For`` is trusted.
        max_backlog_bytes: the total backlog limit of the event loop. Above it, the clients with the
            largest backlogs are disconnected.
        max_history_bytes: sets the process-wide budget for in-memory history on start.
        unsubscribe_delay: seconds to stay subscribed after a channel's last stream closes.
        open_to_all: serve unknown namespaces with the default options.
        authorize: an async callback that receives the request and its channel names, and returns a
            `Grant`, or ``None`` if unauthenticated. Without this or ``access``, the routes are
            unprotected.
        allow_unauthenticated: confirms that running without ``authorize`` and ``access`` is
            intended. Otherwise the first unauthenticated request logs a warning.
        allow_origins: other origins, such as ``https://app.example``, that may send
            cookie-authenticated writes.
        access: authentication by JWT, API key or webhook, as built by `from_config`.
        stream_inspector: exposes an `EventBus`'s durable streams to admins.
        presence_ttl: seconds within which a dead node's streams leave presence. Heartbeats are sent
            every tenth of it, and a node is considered dead after a third.
        on_channel_occupied: called with a channel's name when it gets its first stream.
        on_channel_vacated: called with a channel's name when its last stream closes.
        on_user_offline: called with a user id when the user's last stream closes. All three may be
            async, count the streams of all nodes, and run on one node.
        clock: returns Unix time.
        rng: returns a random number in [0, 1), for jitter.

    Raises:
        ConfigError: the broker URL is invalid.
        ValueError: an option is out of range.
    """

    def __init__(
        self,
        broker: str | Broker = "memory:",
        *,
        namespaces: Iterable[Namespace] = (),
        node: str | None = None,
        heartbeat: float = 15.0,
        retry_ms: int = 3000,
        write_timeout: float = 30.0,
        max_age: float | None = None,
        refusal: RefusalForm = "auto",
        drain: Drain | None = None,
        drain_seconds: float | None = None,
        max_body_bytes: int = _MIB,
        max_event_bytes: int = _MIB,
        max_channels: int = 100,
        limits: StreamLimits = _LIMITS,
        trusted_proxies: Iterable[str] = LOOPBACK,
        max_backlog_bytes: int = MAX_BACKLOG_BYTES,
        max_history_bytes: int | None = None,
        unsubscribe_delay: float = 1.0,
        open_to_all: bool = False,
        authorize: Authorize | None = None,
        allow_unauthenticated: bool = False,
        allow_origins: Iterable[str] = (),
        access: Access | None = None,
        stream_inspector: StreamInspector | None = None,
        presence_ttl: float = 30.0,
        on_channel_occupied: Callback | None = None,
        on_channel_vacated: Callback | None = None,
        on_user_offline: Callback | None = None,
        clock: Callable[[], float] = time.time,
        rng: Callable[[], float] = random.random,
    ) -> None:
        checked_integer("max_body_bytes", max_body_bytes, 1)
        checked_integer("max_event_bytes", max_event_bytes, 1)
        if checked_integer("max_channels", max_channels, 1) > MAX_SLOTS:
            raise ValueError(f"max_channels must be at most {MAX_SLOTS}, not {max_channels}")
        if heartbeat <= 0 or write_timeout <= 0 or (max_age is not None and max_age <= 0):
            raise ValueError("heartbeat, write_timeout and max_age must be positive, in seconds")
        if drain_seconds is not None and drain_seconds < 0:
            raise ValueError(f"drain_seconds must not be negative, not {drain_seconds}")
        if not 0 < presence_ttl < math.inf:
            raise ValueError(f"presence_ttl must be positive, in seconds, not {presence_ttl}")
        if access is not None and authorize is not None:
            raise ValueError(
                "give either authorize or access; an Access can have its own authorize callback"
            )
        self.access = (
            access_of(
                AccessConfig(),
                authorize=authorize,
                may_call=_own_or(allow_origins),
                clock=clock,
            )
            if access is None
            else access
        )
        self.access.warn_if_open = not allow_unauthenticated
        self._broker = _broker_of(broker)
        self.namespaces = Namespaces(namespaces, open_to_all=open_to_all)
        self.node = Node(
            self._broker,
            self.namespaces,
            name=node,
            unsubscribe_delay=unsubscribe_delay,
            clock=clock,
            rng=rng,
        )
        self.stream_inspector = stream_inspector
        self._owns_drain = drain is None
        if drain is None:
            shared = self._broker.capabilities.shared
            if drain_seconds is None:
                drain_seconds = _DRAIN_SECONDS if shared else 0.0
            drain = Drain(
                seconds=drain_seconds, retry_ms=retry_ms, alone=not shared, rng=rng, clock=clock
            )
        self.drain = drain
        self.revocations = self.access.revocations
        self.open_streams = OpenStreams(
            limits, self.revocations, retry_ms=retry_ms, clock=clock, rng=rng
        )
        self._per_user = limits.per_user
        self._presence = PresenceOptions(
            ttl=presence_ttl,
            publish=self.publish_many,
            on_channel_occupied=on_channel_occupied,
            on_channel_vacated=on_channel_vacated,
            on_user_offline=on_user_offline,
        )
        self._proxies = Proxies(trusted_proxies)
        self._max_backlog_bytes = checked_integer("max_backlog_bytes", max_backlog_bytes, 1)
        if max_history_bytes is not None:
            checked_integer("max_history_bytes", max_history_bytes, 1)
        self._max_history_bytes = max_history_bytes
        self._max_event_bytes = max_event_bytes
        self._clock = clock
        self._pacer = Pacer()
        self._stack: AsyncExitStack | None = None
        self._entered = False
        self._running = False
        self._http = GatewayRoutes(
            self,
            access=self.access,
            max_body_bytes=max_body_bytes,
            max_event_bytes=max_event_bytes,
            max_channels=max_channels,
            stream_options={
                "heartbeat": heartbeat,
                "retry_ms": retry_ms,
                "write_timeout": write_timeout,
                "max_age": max_age,
                "refusal": refusal,
                "drain": self.drain,
                "rng": rng,
                "clock": clock,
            },
            lifespan=self._lifespan,
            rng=rng,
        )

    @classmethod
    def from_config(
        cls,
        path: Config | Path | str | None = None,
        *,
        environ: Mapping[str, str] | None = None,
        **options: Any,
    ) -> Self:
        """Create a gateway from a ``tidegate.toml`` and the environment.

        Args:
            path: the file, a loaded `Config`, or ``None`` to use only the environment.
            environ: variables such as ``TIDEGATE__GATEWAY__BROKER``; `os.environ` by default.
            options: constructor arguments that override the configuration.

        Raises:
            ConfigError: the configuration is unreadable or invalid.
        """
        config = path if isinstance(path, Config) else load_config(path, environ=environ)
        gateway = config.gateway
        configured: dict[str, Any] = {
            "broker": gateway.broker_url,
            "namespaces": config.namespaces,
            "node": gateway.node,
            "heartbeat": gateway.heartbeat,
            "retry_ms": gateway.retry_ms,
            "write_timeout": gateway.write_timeout,
            "max_age": gateway.max_age,
            "refusal": config.server.refusal,
            "drain_seconds": config.server.drain_seconds,
            "max_body_bytes": gateway.max_body_bytes,
            "max_event_bytes": gateway.max_event_bytes,
            "max_channels": gateway.max_channels,
            "limits": StreamLimits(
                per_user=gateway.streams_per_user,
                per_address=gateway.streams_per_address,
                per_second=gateway.streams_per_second,
            ),
            "trusted_proxies": gateway.trusted_proxies,
            "max_backlog_bytes": gateway.max_backlog_bytes,
            "max_history_bytes": gateway.max_history_bytes,
            "presence_ttl": gateway.presence_ttl,
            "unsubscribe_delay": gateway.unsubscribe_delay,
        }
        if "access" not in options:
            options["access"] = access_of(
                config.access,
                authorize=options.pop("authorize", None),
                may_call=_own_or(options.pop("allow_origins", config.server.allow_origins)),
            )
        return cls(**configured | options)

    # -- HTTP ------------------------------------------------------------------------------

    @property
    def routes(self) -> list[Route]:
        """The routes, for adding to an application's own."""
        return self._http.routes

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle an ASGI connection."""
        await self._http(scope, receive, send)

    @asynccontextmanager
    async def _lifespan(self, _: object) -> AsyncIterator[dict[str, Any]]:
        async with self:
            yield {STATE_KEY: self.drain}

    def metrics(self, *others: Readings) -> Metrics:
        """Create a Prometheus collector that is also a route endpoint.

        Args:
            others: additional metric sources, such as ``sessions.readings``.

        Raises:
            MissingExtra: prometheus-client is not installed.
        """
        # Lazy, because prometheus-client is optional.
        from tidegate.gateway.readings import GatewayReadings  # noqa: PLC0415
        from tidegate.metrics import Metrics  # noqa: PLC0415

        return Metrics(GatewayReadings(self.node, self.drain), *others)

    # -- lifecycle -------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        """Start.

        Raises:
            BrokerUnavailable: the broker cannot be started.
        """
        if self._entered:
            raise RuntimeError("this Gateway was entered before and is still running")
        if not self._broker.capabilities.shared:
            warn_if_several_workers(
                _log, "the Gateway's broker", 'Use Gateway("redis://...") or run one worker.'
            )
        self._entered = True
        self._pacer = Pacer()
        async with AsyncExitStack() as stack:
            stack.callback(self._mark_stopped)
            stack.push_async_callback(self._broker.stop)
            stack.push_async_callback(self.node.stop)
            await stack.enter_async_context(self.access)
            await self.node.start()
            self._cluster = Coordinator(
                await stack.enter_async_context(open_stores(self._broker)),
                self.node,
                streams=self.open_streams,
                access=self.access,
                drain=self.drain,
                presence=self._presence,
                per_user=self._per_user,
                shared=self._broker.capabilities.shared,
                since=self._clock(),
            )
            await stack.enter_async_context(self._cluster.run())
            if self._owns_drain:
                await stack.enter_async_context(self.drain)
            engine_of_loop().pressure.max_backlog_bytes = self._max_backlog_bytes
            if self._max_history_bytes is not None:
                history_budget.max_bytes = self._max_history_bytes
            self._running = True
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._stack is not None  # noqa: S101 - entered
        await self._stack.aclose()

    def _mark_stopped(self) -> None:
        self._entered = self._running = False

    def _check_running(self) -> None:
        if not self._running:
            if self._stack is not None:
                raise RuntimeError("this Gateway has been stopped; enter it again before using it")
            raise RuntimeError("enter the Gateway first: async with gateway, in the lifespan")

    # -- publishing ------------------------------------------------------------------------

    async def publish(
        self,
        channel: str,
        type: str,  # noqa: A002 - the name of the field on the wire
        data: Any = None,
        *,
        idempotency_key: str | None = None,
        version: int | None = None,
        tags: Mapping[str, str] | None = None,
        meta: dict[str, Any] | None = None,
    ) -> Published:
        """Publish an event and wait until the broker has stored it.

        A channel's events are stored in call order. A cancelled call may still publish. See
        `Publishable` for the arguments.

        Raises:
            InvalidChannelName: ``channel`` is invalid.
            UnknownNamespace: its namespace is not configured.
            InvalidEvent: the event is invalid; the code identifies the field.
            BrokerUnavailable: the event may or may not have been stored.
        """
        event = Publishable(
            channel=channel,
            type=type,
            data=data,
            idempotency_key=idempotency_key,
            version=version,
            tags=tags,
            meta=meta,
        )
        (result,) = await self.publish_encoded(self.encode(event))
        return published(result)

    async def publish_many(
        self, events: Iterable[Publishable]
    ) -> list[Published | BrokerUnavailable]:
        """Validate all events, then publish them in order. Invalid input raises as in `publish`.

        Returns:
            One result per event: `BrokerUnavailable` if storing it was not confirmed.
        """
        requests = [request for event in events for request in self.encode(event)]
        results = await self.publish_encoded(requests)
        return [
            BrokerUnavailable(result.error)
            if isinstance(result, PublishError)
            else published(result)
            for result in results
        ]

    def encode(
        self, event: Publishable, channels: Sequence[str] | None = None
    ) -> list[PublishRequest]:
        """Validate and encode an event for its channel or ``channels``; see `encode_event`."""
        return encode_event(
            event,
            self.namespaces,
            now_ms=int(self._clock() * 1000),
            max_event_bytes=self._max_event_bytes,
            channels=channels,
        )

    async def publish_encoded(
        self, requests: Sequence[PublishRequest]
    ) -> list[PublishResult | PublishError]:
        """Publish requests from `encode` and return their results in order."""
        self._check_running()
        results = await publish_all(
            self._broker, requests, pacer=self._pacer, prepare=self.node.expecting(requests)
        )
        self.node.counts.published(results)
        return results

    # -- subscribing -----------------------------------------------------------------------

    def subscribe(
        self,
        *channels: str,
        cursor: str | None = None,
        tail: int | None = None,
        from_beginning: bool = False,
        tags: Mapping[str, str] | None = None,
        max_queued: int = 256,
        max_queued_bytes: int = 2 * _MIB,
    ) -> StreamSubscription:
        """Create a subscription to use with ``async with`` or pass to `EventStream`.

        Args:
            channels: the channel names.
            cursor: resume from this cursor of an earlier subscription or stream.
            tail: start channels that are not in the cursor with this many recent events.
            from_beginning: start those channels with the oldest retained event.
            tags: deliver only events that have all these tags.
            max_queued: the backlog limit in live events.
            max_queued_bytes: the backlog limit in bytes.

        Raises:
            InvalidChannelName: a name is invalid.
            InvalidEvent: the tags are invalid.
            ValueError: no channel, more than 200, a negative number, or both ``tail`` and
                ``from_beginning``.
        """
        names = tuple(dict.fromkeys(checked_name(name) for name in channels))
        if not 1 <= len(names) <= MAX_SLOTS:
            raise ValueError(f"a subscription needs 1 to {MAX_SLOTS} channels, not {len(names)}")
        if tail is not None:
            checked_integer("tail", tail, 0)
            if from_beginning:
                raise ValueError("give either tail or from_beginning")
        return self.subscription_of(
            StreamRequest(
                channels=names,
                cursor=cursor or None,
                tail=tail,
                from_beginning=from_beginning,
                tags=checked_tags(tags) if tags else None,
                max_queued=checked_integer("max_queued", max_queued, 1),
                max_queued_bytes=checked_integer("max_queued_bytes", max_queued_bytes, 1),
            )
        )

    def subscription_of(
        self, request: StreamRequest, *, knows_cursor: bool = False
    ) -> StreamSubscription:
        """Create a subscription from a validated request; see `StreamSubscription`."""
        self._check_running()
        return StreamSubscription(self.node, request, drain=self.drain, knows_cursor=knows_cursor)

    def stream_now(self, request: Request) -> EventStream | None:
        """Make the answer to ``GET /v1/stream``; ``None`` if it is not a stream."""
        return self._http.stream_now(request) if self._running else None

    # -- connected clients -----------------------------------------------------------------

    def place_of(self, request: Request, grant: Grant, channels: tuple[str, ...]) -> OpenStream:
        """Return the place of a stream that is about to be opened, for `EventStream`.

        By it the stream counts against the limits, is among ``open_streams``, and can be ended.

        Args:
            request: the client's.
            grant: what it may do; its user and token are who the stream belongs to.
            channels: what is told of the stream.
        """
        scope = request.scope
        client = scope.get("client")
        forwarded = [value for name, value in scope["headers"] if name == b"x-forwarded-for"]
        address = self._proxies.client(None if client is None else client[0], forwarded)
        return OpenStream(self.open_streams, grant, address, channels)

    @property
    def cluster(self) -> Coordinator:
        """Lists the ``nodes()``, ``streams()`` and ``channels()`` of the whole cluster."""
        self._check_running()
        return self._cluster

    async def presence(self, name: str, *, after: str = "", limit: int = 100) -> PresencePage:
        """List the streams subscribed to a channel on all nodes. Raises as `channel` does.

        Args:
            name: the channel.
            after: the previous page's ``next``.
            limit: the page size; 0 returns only the totals.

        Raises:
            ConfigError: the channel's namespace does not track presence.
        """
        self._check(name)
        checked_integer("limit", limit, 0)
        options = self.namespaces.of(name)
        if not (options.presence or options.join_leave):
            raise ConfigError(f"presence is off for {name}. Set presence = true in its namespace.")
        page = await self._cluster.stores.presence.page(name, after, limit and limit + 1)
        if len(page.members) > limit:
            page.members.pop()
            page.next = page.members[-1].key
        return page

    async def disconnect(
        self, *, stream_id: str | None = None, user: str | int | UUID | None = None
    ) -> int:
        """Close a stream, or all streams of a user, on any node. The clients may resume.

        Returns:
            The number of streams closed.

        Raises:
            BrokerUnavailable: the other nodes cannot be contacted.
        """
        if (stream_id is None) == (user is None):
            raise ValueError("give either stream_id or user")
        return await self._cluster.disconnect(stream_id, id_to_text(user)) if self._running else 0

    async def revoke(
        self,
        *,
        token_id: str | int | UUID | None = None,
        user: str | int | UUID | None = None,
        until: float | None = None,
    ) -> int:
        """Revoke a token or a user on all nodes, and close their streams.

        A durable broker stores the revocation. One made before the start is stored on start.

        Args:
            token_id: the token's ``jti``.
            user: instead, a user to refuse whatever credentials they present.
            until: the Unix time at which the credentials expire; ``leeway`` is added to it.
                ``None`` makes the revocation permanent.

        Returns:
            The number of streams closed.

        Raises:
            BrokerUnavailable: the revocation applies on this node, which keeps trying to store it.
        """
        if (token_id is None) == (user is None):
            raise ValueError("give either token_id or user")
        kind, name = ("user", str(user)) if token_id is None else ("token", str(token_id))
        until = math.inf if until is None else until + self.access.leeway
        if self._running:
            return await self._cluster.revoke(kind, name, until)
        self.revocations.merge([(kind, name, until)])
        return 0

    # -- channels --------------------------------------------------------------------------

    def channels(self) -> list[ChannelState]:
        """List this node's subscribed channels with their locally known heads."""
        self._check_running()
        return [
            ChannelState(one.name, one.chain.epoch, one.chain.head, one.streams)
            for one in self.node.channels()
        ]

    async def channel(self, name: str) -> ChannelState:
        """Return a channel's head and its subscriber count on this node.

        Raises:
            InvalidChannelName: ``name`` is invalid.
            UnknownNamespace: its namespace is not configured.
            BrokerUnavailable: the broker is unreachable.
        """
        self._check(name)
        head = (await self._broker.heads([name]))[name]
        here = next((one for one in self.node.channels() if one.name == name), None)
        return ChannelState(name, head.epoch, head.position, here.streams if here else 0)

    async def history(
        self, name: str, *, after: str | None = None, limit: int = 100
    ) -> HistoryPage:
        """Read up to ``limit`` events after a position, oldest first.

        Large events may shorten the page. Raises as `channel` does.
        """
        self._check(name)
        checked_integer("limit", limit, 0)
        return await self._broker.history(name, after=after or None, limit=limit)

    async def remove_history(self, name: str) -> Head:
        """Delete a channel's events and snapshot, start a new epoch and notify its streams.

        Raises as `channel` does.
        """
        self._check(name)
        return await self._broker.remove_history(name)

    async def put_snapshot(self, name: str, state: Any, position: str | None = None) -> Snapshot:
        """Store a channel's full state. Raises as `channel` does.

        Args:
            name: the channel.
            state: any JSON-serializable value.
            position: the last event reflected in the state; the head by default.

        Raises:
            InvalidEvent: ``invalid_data``: the state is not JSON-serializable.
            SnapshotAhead: the channel has not reached the position, or a newer snapshot exists.
        """
        self._check(name)
        try:
            encoded = on_one_line(encode_json(state))
        except ValueError as error:
            raise InvalidEvent("invalid_data", f"the state is not JSON: {error}") from error
        if position is None:
            position = (await self._broker.heads([name]))[name].position
        return await self._broker.put_snapshot(name, encoded, position)

    async def get_snapshot(self, name: str) -> Snapshot | None:
        """Return a channel's snapshot, if any, from the source its namespace configures.

        Raises as `channel` does, and propagates the snapshot provider's exceptions.
        """
        self._check(name)
        if self.namespaces.of(name).snapshot is None:
            return await self._broker.get_snapshot(name)
        return await self.node.snapshot_of(name)

    def _check(self, name: str) -> None:
        self.namespaces.of(checked_name(name))
        self._check_running()


def _own_or(origins: Iterable[str]) -> MayCall:
    """Build an origin check that accepts the server's own origin and ``origins``."""
    others = frozenset(origins)
    return lambda origin, host: is_own_origin(origin, host) or origin in others


def _broker_of(broker: str | Broker) -> Broker:
    if not isinstance(broker, str):
        return broker
    from tidegate.gateway.brokers.urls import broker_from_url  # noqa: PLC0415 - extras

    return broker_from_url(broker)
