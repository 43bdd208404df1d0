"""The configuration's sections, with their keys, types and defaults."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any, Final, Literal
from urllib.parse import quote

from msgspec import Struct

from tidegate.config.events import EventsConfig
from tidegate.config.field_types import (
    boolean,
    choice,
    duration,
    integer,
    networks,
    string,
    strings,
)
from tidegate.config.namespace import (  # noqa: TC001 - hints are read at run time
    Namespace,
    Recovery,
    SlowPolicy,
)
from tidegate.config.section import Section

_MIB: Final = 1024 * 1024
_MAX_BYTES: Final = 1024 * _MIB


class ServerConfig(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The ``[server]`` section, for ``tidegate serve``. Durations are in seconds."""

    host: Annotated[str, string("an address or a host name", r"[^\s/]{1,255}")] = "127.0.0.1"
    """The address to bind."""
    port: Annotated[int, integer(0, 65535)] = 8765
    """The port to bind; 0 takes a free one."""
    workers: Annotated[int, integer(1, 256)] = 1
    """The number of worker processes."""
    token: Annotated[
        str | None,
        string(
            'visible ASCII without spaces, or "env:NAME"',
            r"[!-~]{1,4096}",
            secret=True,
            from_environ=True,
        ),
    ] = None
    """A shared bearer token with full access."""
    dev: Annotated[bool, boolean()] = False
    """For development, on loopback only."""
    allow_origins: Annotated[
        tuple[str, ...], strings('a list of origins such as "https://app.example"', r"[!-~]{1,512}")
    ] = ()
    """Origins allowed to make cross-origin (CORS) requests."""
    tls_cert: Annotated[str | None, string("the path of a file", r"[^\0]{1,4096}")] = None
    """A PEM certificate chain. Setting it enables TLS."""
    tls_key: Annotated[str | None, string("the path of a file", r"[^\0]{1,4096}")] = None
    """The certificate's private key."""
    http2: Annotated[bool, boolean()] = False
    """Enable HTTP/2. Experimental; requires TLS."""
    event_ring_size: Annotated[int, integer(0)] = 8000
    """Events that each session keeps for replay."""
    max_sessions: Annotated[int, integer(1)] = 1000
    """The maximum number of concurrent sessions."""
    idle_seconds: Annotated[float, duration()] = 1800.0
    """The idle timeout of a session."""
    drain_seconds: Annotated[float | None, duration(zero=True)] = None
    """The period over which shutdown closes streams. The default depends on the broker."""
    refusal: Annotated[Literal["auto", "status"], choice("auto", "status")] = "auto"
    """Whether a refusal adapts to the client or always uses a plain HTTP status."""
    open_metrics: Annotated[bool, boolean()] = False
    """Whether ``/metrics`` needs no token."""


class GatewayConfig(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The section ``[gateway]``: one node. Durations are in seconds."""

    broker: Annotated[
        str | None,
        string(
            'the URL of a broker, such as "memory:" or "sqlite:///PATH", or "env:NAME"',
            r"[a-z][a-z0-9+.-]*:.{0,4096}",
            secret=True,
            from_environ=True,
        ),
    ] = None
    """The broker's URL; it may hold a password."""
    data: Annotated[str | None, string("a folder", r"[^\0]{1,4096}")] = None
    """A directory for durable history; shorthand for a SQLite broker in it."""
    node: Annotated[
        str | None, string("1 to 128 of A-Z a-z 0-9 . _ ~ -", r"[A-Za-z0-9._~-]{1,128}")
    ] = None
    """The node's name; random by default."""
    heartbeat: Annotated[float, duration()] = 15.0
    """The idle time after which a stream receives a heartbeat comment."""
    retry_ms: Annotated[int, integer(1, 3_600_000)] = 3000
    """The reconnect delay sent to clients, in milliseconds."""
    write_timeout: Annotated[float, duration()] = 30.0
    """A client is evicted if a write blocks for this long."""
    max_age: Annotated[float | None, duration()] = None
    """The stream lifetime, ± 10 %, after which the client reconnects. Unlimited by default."""
    max_channels: Annotated[int, integer(1, 200)] = 100
    """The channel limit per stream."""
    max_body_bytes: Annotated[int, integer(1024, _MAX_BYTES)] = _MIB
    """The request body size limit."""
    max_event_bytes: Annotated[int, integer(1024, _MAX_BYTES)] = _MIB
    """The event size limit."""
    streams_per_user: Annotated[int, integer(1)] = 32
    """The concurrent stream limit per user."""
    streams_per_address: Annotated[int, integer(1)] = 256
    """The concurrent stream limit per IPv4 address or IPv6 /64."""
    streams_per_second: Annotated[int, integer(1)] = 2000
    """The rate limit for new streams."""
    trusted_proxies: Annotated[tuple[str, ...], networks()] = ("127.0.0.0/8", "::1/128")
    """The proxies whose ``X-Forwarded-For`` is trusted."""
    max_backlog_bytes: Annotated[int, integer(_MIB)] = 512 * _MIB
    """The total backlog limit of all streams."""
    max_history_bytes: Annotated[int | None, integer(_MIB)] = None
    """The process's budget for in-memory history; ``None`` keeps the default of 256 MiB."""
    presence_ttl: Annotated[float, duration()] = 30.0
    """The time within which a dead node's streams leave presence."""
    unsubscribe_delay: Annotated[float, duration(zero=True)] = 1.0
    """How long to stay subscribed to a channel after its last stream closes."""

    @property
    def http_options(self) -> dict[str, Any]:
        """The settings that apply to both channels and sessions, as constructor arguments."""
        names = "heartbeat", "retry_ms", "write_timeout", "max_age", "max_body_bytes"
        return {name: getattr(self, name) for name in names}

    @property
    def broker_url(self) -> str:
        """The broker to use: ``broker``, or SQLite in ``data``, or ``memory:``."""
        if self.broker is not None:
            return self.broker
        if self.data is None:
            return "memory:"
        return f"sqlite:///{quote(str(Path(self.data, 'tidegate.sqlite')))}"


class AccessConfig(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The ``[access]`` section: authentication and authorization. Durations are in seconds."""

    jwt_key: Annotated[
        str | None,
        string(
            'a shared secret of at least 32 characters, a key in PEM, or "env:NAME" '
            "(use jwt_key_file for a path, jwks_url for a URL)",
            r"env:.{1,256}|[\t\r\n -~]{32,65536}",
            secret=True,
            from_environ=True,
        ),
    ] = None
    """The key that verifies JWTs."""
    jwt_key_file: Annotated[
        str | None, string("the path of a file", r"[^\0\n]{1,4096}", secret=True)
    ] = None
    """A file containing that key, instead of ``jwt_key``."""
    jwks_url: Annotated[
        str | None, string("an http URL", r"https?://[!-~]{1,2048}", secret=True)
    ] = None
    """The issuer's JWKS URL, instead of ``jwt_key``."""
    issuer: Annotated[str | None, string("a string", r"[^\0]{1,1024}")] = None
    """The ``iss`` that a token must have."""
    audience: Annotated[str | None, string("a string", r"[^\0]{1,1024}")] = None
    """The ``aud`` that a token must have; ``None``: it must have none."""
    leeway: Annotated[float, duration(zero=True)] = 0.0
    """The tolerated clock skew of the issuer."""
    cookie: Annotated[str, string("a cookie's name", r"[A-Za-z0-9_.-]{1,128}")] = "tidegate_token"
    """The name of the JWT cookie."""
    subscribe: Annotated[
        tuple[str, ...],
        strings('a list of channel patterns, such as ["user:{sub}"]', r"[!-+\--~]{1,256}"),
    ] = ()
    """The channels that a JWT without a ``tidegate`` claim may read."""
    api_keys: Annotated[
        tuple[str, ...],
        strings(
            'a list of keys of at least 32 characters, in plain text, as "sha256:HEX" or '
            '"env:NAME"',
            r"env:.{1,256}|sha256:[0-9a-f]{64}|(?!sha256:)[!-+\--~]{32,4096}",
            secret=True,
            from_environ=True,
        ),
    ] = ()
    """Backend API keys with full access."""
    webhook: Annotated[
        str | None, string("an http URL", r"https?://[!-~]{1,2048}", secret=True)
    ] = None
    """The URL that authorizes requests without a token."""
    webhook_timeout: Annotated[float, duration()] = 5.0
    """The timeout of a webhook request."""
    webhook_ttl: Annotated[float, duration()] = 10.0
    """How long webhook responses are cached."""
    ticket_key: Annotated[
        str | None,
        string(
            'at least 32 characters of visible ASCII, or "env:NAME"',
            r"env:.{1,256}|[!-~]{32,4096}",
            secret=True,
            from_environ=True,
        ),
    ] = None
    """The ticket signing key, which must be the same on all nodes."""

    @property
    def is_set(self) -> bool:
        """Whether any authentication method is configured."""
        return bool(
            self.jwt_key or self.jwt_key_file or self.jwks_url or self.api_keys or self.webhook
        )


class NamespaceOptions(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A ``[namespaces.NAME]`` section. It is loaded as a `Namespace`, with the same defaults."""

    history_size: Annotated[int, integer(0, 10_000_000)] = 1000
    """The number of events to retain."""
    history_ttl: Annotated[float, duration()] = 3600.0
    """The time after the last publish until the history is dropped."""
    idempotency_ttl: Annotated[float | None, duration()] = None
    """How long an idempotency key is remembered; ``None``: as long as ``history_ttl``."""
    recovery: Annotated[Recovery, choice("all", "latest")] = "all"
    """Which missed events a reconnecting client receives."""
    slow: Annotated[SlowPolicy, choice("evict", "conflate", "drop_oldest")] = "evict"
    """How to handle a subscriber whose backlog is full."""
    max_subscribers: Annotated[int | None, integer(1)] = None
    """Per channel and node; ``None`` for no limit."""
    anonymous: Annotated[bool, boolean()] = False
    """Allow reading without credentials."""
    publish_from_client: Annotated[bool, boolean()] = False
    """Users who may read may publish."""
    presence: Annotated[bool, boolean()] = False
    """Whether to track the streams subscribed to each channel."""
    join_leave: Annotated[bool, boolean()] = False
    """Whether to also publish an event when a stream joins or leaves."""
    snapshot: Annotated[
        str | None,
        string(
            '"stored" or the http URL of a webhook', r"stored|https?://[!-~]{1,2048}", secret=True
        ),
    ] = None
    """The source of channel snapshots."""
    snapshot_ttl: Annotated[float, duration()] = 30 * 86400.0
    """How long an unused channel keeps its stored snapshot and last version."""


class Config(Struct, frozen=True, kw_only=True):
    """All settings.

    Attributes:
        server: the section ``[server]``.
        gateway: the section ``[gateway]``.
        access: the section ``[access]``.
        events: the section ``[events]``, with those within it.
        namespaces: one for each section ``[namespaces.NAME]``.
    """

    server: ServerConfig = ServerConfig()
    gateway: GatewayConfig = GatewayConfig()
    access: AccessConfig = AccessConfig()
    events: EventsConfig = EventsConfig()
    namespaces: tuple[Namespace, ...] = ()

    def __repr__(self) -> str:
        # The URL of a snapshot's webhook may hold a password.
        names = ", ".join(namespace.name for namespace in self.namespaces)
        shown = f"server={self.server!r}, gateway={self.gateway!r}, access={self.access!r}, "
        shown += f"events={self.events!r}"
        return f"Config({shown}, namespaces=<{names}>)"
