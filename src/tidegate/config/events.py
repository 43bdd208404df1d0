"""The section ``[events]`` and those within it, with their keys and defaults. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Final, Literal

from msgspec import Struct

from tidegate.config.field_types import (
    FieldType,
    boolean,
    choice,
    duration,
    integer,
    string,
    strings,
)
from tidegate.config.section import Section

__all__ = [
    "DatabaseConfig",
    "EventsConfig",
    "InboxConfig",
    "JetStreamTransportConfig",
    "LiveTransportConfig",
    "MemoryTransportConfig",
    "MiddlewareConfig",
    "NatsConfig",
    "OutboxTransportConfig",
    "RedisConfig",
    "RedisStreamTransportConfig",
    "Route",
    "TransportsConfig",
]

FullPolicy = Literal["error", "block", "drop_oldest"]

_MAX_SOURCE: Final = 128
_NAME: Final = r"[A-Za-z0-9_.-]{1,64}"
_transport = string("the name of a transport", _NAME)
_transports = strings("a list of names of transports", _NAME)
_channels = strings("a list of channels", r"[!-~]{1,256}")
_pattern = string("a pattern", r"[!-~]{1,256}")


class Route(Struct, frozen=True):
    """A rule of routing: events whose type matches go through these transports."""

    pattern: str
    """A glob of event types, with ``*``, ``?``, ``[abc]``, ``[^x]`` and ``\\``."""
    transports: Sequence[str]
    """Their names, in the order in which they are published to."""
    channel: str | Sequence[str] = ()
    """Channels for ``live``, such as ``user:{user_id}``, for events that declare none."""


def _routes() -> FieldType:
    allowed = 'a list of tables, each with a pattern and transports = ["NAME", ...]'

    def check(value: Any) -> tuple[Route, ...] | None:
        if not isinstance(value, list | tuple):
            return None
        routes = [one if isinstance(one, Route) else _route(one) for one in value]
        return None if None in routes else tuple(one for one in routes if one is not None)

    return FieldType(allowed, check, lambda _: None)


def _route(table: Any) -> Route | None:
    if not isinstance(table, Mapping) or table.keys() - {"channel"} != {"pattern", "transports"}:
        return None
    pattern = _pattern.check(table["pattern"])
    transports = _transports.check(table["transports"])
    given = table.get("channel", [])
    channel = _channels.check([given] if isinstance(given, str) else given)
    if pattern is None or transports is None or channel is None:
        return None
    return Route(pattern, transports, channel)


def _url(schemes: str) -> FieldType:
    return string(
        f'a URL of {schemes.replace("|", ", ")}, or "env:NAME"',
        rf"env:.{{1,256}}|(?:{schemes})(?:\+[a-z0-9_]+)?:[^\x00-\x1f\x7f]{{1,2048}}",
        secret=True,
        from_environ=True,
    )


def _source() -> FieldType:
    def check(value: Any) -> str | None:
        # As that of an event: what is allowed here must not fail at each publish.
        fits = isinstance(value, str) and 1 <= len(value) <= _MAX_SOURCE and value.isprintable()
        return value if fits else None

    return FieldType(f"1 to {_MAX_SOURCE} printable characters", check)


class MemoryTransportConfig(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The section ``[events.transports.memory]``: delivery in this process."""

    queue_size: Annotated[int, integer(1, 10_000_000)] = 1024
    """Events that may wait for one subscription."""
    full_policy: Annotated[FullPolicy, choice("error", "block", "drop_oldest")] = "error"
    """What happens to a publish when it is full."""
    publish_timeout: Annotated[float | None, duration()] = None
    """How long ``block`` waits for room; ``None``: as long as a publish may take."""


class OutboxTransportConfig(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The section ``[events.transports.outbox]``: events in the database of the caller."""

    enabled: Annotated[bool, boolean()] = False
    """Whether there is one."""
    relay: Annotated[bool, boolean()] = True
    """Whether a started bus and ``tidegate serve`` run a relay."""
    sink: Annotated[str, _transport] = "memory"
    """The transport that events are relayed to if their route names no other."""
    relay_interval: Annotated[float, duration()] = 10.0
    """The longest time between two looks for new events."""
    max_retries: Annotated[int, integer(1, 1000)] = 10
    """How often an event is sent before it is given up."""
    batch_size: Annotated[int, integer(1, 10_000)] = 100
    """Events that are read at once."""
    lease_multiplier: Annotated[int, integer(1, 1000)] = 4
    """A relay's lease, in times of ``relay_interval``."""
    min_lease: Annotated[float, duration()] = 15.0
    """The shortest lease."""
    cleanup_interval: Annotated[float, duration()] = 3600.0
    """The time between two clean-ups."""
    completed_ttl: Annotated[float, duration(zero=True)] = 604800.0
    """How long events that were sent are kept; 0: not at all."""
    notify: Annotated[Literal["on", "off"], choice("on", "off")] = "on"
    """Whether an insert wakes the relays, where the database can do that."""


class RedisStreamTransportConfig(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The section ``[events.transports.redis_stream]``: delivery between processes by Redis."""

    enabled: Annotated[bool, boolean()] = False
    """Whether there is one."""
    stream_prefix: Annotated[str, string("visible ASCII", r"[!-~]{1,128}")] = "tidegate:events:"
    """What stands before the type in a stream's key."""
    max_len_approx: Annotated[int, integer(0)] = 100_000
    """The length to trim streams to, keeping unacknowledged entries; 0 never trims."""
    block_timeout: Annotated[float, duration()] = 5.0
    """How long a read waits for events."""
    claim_idle: Annotated[float, duration()] = 60.0
    """After how long without a sign of life an event is taken from its consumer."""
    claim_interval: Annotated[float, duration()] = 30.0
    """The time between two looks for such events."""
    claim_batch_size: Annotated[int, integer(1, 10_000)] = 64
    """How many are taken at once."""
    reaper_concurrency: Annotated[int, integer(1, 1000)] = 4
    """For how many subscriptions that is done at once."""
    handler_timeout: Annotated[float, duration(zero=True)] = 0.0
    """How long a handler may take; 0: as long as it likes."""
    setup_timeout: Annotated[float, duration()] = 5.0
    """How long making a group may take."""
    consumer_id: Annotated[str, string("1 to 64 of A-Z a-z 0-9 . _ -", _NAME)] = "tidegate"
    """What the names of consumers begin with."""
    start_id: Annotated[
        str, string('"0", "$" or the id of an entry', r"\$|[0-9]{1,20}(?:-[0-9]{1,20})?")
    ] = "0"
    """Where a new group begins: at the oldest event, at the next one, or behind an entry."""
    idle_group_retention: Annotated[float, duration(zero=True)] = 0.0
    """After how long without consumers a group is removed; 0: never."""
    idle_group_sweep_interval: Annotated[float, duration()] = 600.0
    """The time between two looks for such groups."""
    partitions: Annotated[int, integer(1, 1024)] = 1
    """Streams per event type. With more than one, each is assigned to one consumer of a group."""


class JetStreamTransportConfig(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The section ``[events.transports.jetstream]``: delivery between processes by NATS."""

    enabled: Annotated[bool, boolean()] = False
    """Whether there is one."""
    max_len_approx: Annotated[int, integer(0)] = 100_000
    """The length to trim the stream to, keeping unacknowledged events; 0 never trims."""
    claim_idle: Annotated[float, duration()] = 30.0
    """The time without a heartbeat after which a worker's events are redelivered."""
    handler_timeout: Annotated[float, duration(zero=True)] = 0.0
    """The time allowed for one attempt; 0 for no limit."""
    request_timeout: Annotated[float, duration()] = 5.0
    """The time allowed for connecting and for each request to the server."""
    start_id: Annotated[str, string('"0" or "$"', r"[0$]")] = "0"
    """Where a new group starts: at the oldest event or at the next one."""


class LiveTransportConfig(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The section ``[events.transports.live]``: to browsers, through the gateway's channels."""

    enabled: Annotated[bool, boolean()] = False
    """Whether there is one."""
    url: Annotated[str | None, _url("http|https|redis|rediss|unix|nats|tls")] = None
    """A gateway's or a shared broker's URL. Without it, ``tidegate serve`` uses its own gateway."""
    token: Annotated[
        str | None,
        string('visible ASCII, or "env:NAME"', r"[!-~]{1,8192}", secret=True, from_environ=True),
    ] = None
    """The bearer token for an HTTP ``url``."""


class TransportsConfig(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The sections ``[events.transports.NAME]``."""

    memory: MemoryTransportConfig = MemoryTransportConfig()
    outbox: OutboxTransportConfig = OutboxTransportConfig()
    redis_stream: RedisStreamTransportConfig = RedisStreamTransportConfig()
    jetstream: JetStreamTransportConfig = JetStreamTransportConfig()
    live: LiveTransportConfig = LiveTransportConfig()


class InboxConfig(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The section ``[events.inbox]``: what remembers which events were handled."""

    mode: Annotated[
        Literal["lease", "transactional", "off"], choice("lease", "transactional", "off")
    ] = "lease"
    """How: with a lease beside the handler, or in the handler's own transaction; or not at all."""
    retention: Annotated[float, duration()] = 604800.0
    """How long it remembers."""
    processing_lease: Annotated[float, duration()] = 600.0
    """After how long without a sign of life an event is taken from its consumer."""
    cleanup_interval: Annotated[float, duration()] = 3600.0
    """The time between two clean-ups."""
    lock_timeout: Annotated[float, duration()] = 5.0
    """How long a repeat waits for the one that is being handled."""


class MiddlewareConfig(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The section ``[events.middleware]``: what is done around publishes and handlers."""

    recover: Annotated[bool, boolean()] = True
    """Nothing that a handler raises ends a worker."""
    tracing: Annotated[bool, boolean()] = False
    """Traces go on from publishers to handlers."""
    tracing_strict: Annotated[bool, boolean()] = False
    """Traces from outside are not trusted."""
    logging: Annotated[bool, boolean()] = False
    """Publishes and deliveries are logged."""
    metrics: Annotated[bool, boolean()] = False
    """They are counted and timed."""
    inbox: Annotated[bool, boolean()] = True
    """Repeats are recognised, where a transport can deliver twice and there is a database."""


class DatabaseConfig(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The section ``[events.database]``: where outbox and inbox are."""

    url: Annotated[str | None, _url("postgresql|postgres|mysql|mariadb|sqlite")] = None
    """Its URL, with or without a driver name."""
    schema: Annotated[str | None, string("a schema name", r"[A-Za-z0-9_-]{1,63}")] = None
    """The PostgreSQL schema of the tables; by default the search path decides."""


class RedisConfig(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The section ``[events.redis]``."""

    url: Annotated[str | None, _url("redis|rediss|unix")] = None
    """Its URL."""


class NatsConfig(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The section ``[events.nats]``."""

    url: Annotated[str | None, _url("nats|tls|ws|wss")] = None
    """Its URL."""


class EventsConfig(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The section ``[events]``: a bus of domain events. Durations are in seconds."""

    source: Annotated[str, _source()] = "tidegate"
    """Who publishes: the ``source`` of events."""
    default_transport: Annotated[str, _transport] = "memory"
    """The transport of events that no route matches."""
    async_queue_size: Annotated[int, integer(1, 10_000_000)] = 4096
    """Events that may wait to be published in the background."""
    async_workers: Annotated[int, integer(1, 1000)] = 4
    """How many of them are published at once."""
    publish_timeout: Annotated[float, duration()] = 5.0
    """How long one transport may take for a publish."""
    routing: Annotated[tuple[Route, ...], _routes()] = ()
    """The rules, ``[[events.routing]]``: the first that matches counts."""
    transports: TransportsConfig = TransportsConfig()
    inbox: InboxConfig = InboxConfig()
    middleware: MiddlewareConfig = MiddlewareConfig()
    database: DatabaseConfig = DatabaseConfig()
    redis: RedisConfig = RedisConfig()
    nats: NatsConfig = NatsConfig()
