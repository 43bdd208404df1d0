"""The sections of a configuration: their keys, defaults, and what each key may be. Pure."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Final, Literal
from urllib.parse import quote

from msgspec import Struct

from tidegate.config.events import EventsConfig
from tidegate.config.kinds import (
    boolean,
    choice,
    duration,
    networks,
    string,
    strings,
    whole,
)
from tidegate.config.section import Section
from tidegate.gateway.namespaces import (  # noqa: TC001 - hints are read when it runs
    Namespace,
    Recovery,
    SlowPolicy,
)

__all__ = [
    "AccessConfig",
    "Config",
    "GatewayConfig",
    "NamespaceOptions",
    "ServerConfig",
]

_MIB: Final = 1024 * 1024
_MAX_BYTES: Final = 1024 * _MIB


class ServerConfig(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The section ``[server]``: what ``tidegate serve`` is told. Durations are in seconds."""

    host: Annotated[str, string("an address or a host name", r"[^\s/]{1,255}")] = "127.0.0.1"
    """The address to bind."""
    port: Annotated[int, whole(0, 65535)] = 8765
    """The port to bind; 0 takes a free one."""
    workers: Annotated[int, whole(1, 256)] = 1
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
    """What every client must present."""
    dev: Annotated[bool, boolean()] = False
    """For development, on loopback only."""
    allow_origins: Annotated[
        tuple[str, ...], strings('a list of origins such as "https://app.example"', r"[!-~]{1,512}")
    ] = ()
    """Origins of other servers whose pages may call this one."""
    tls_cert: Annotated[str | None, string("the path of a file", r"[^\0]{1,4096}")] = None
    """The certificate, with its chain, in PEM; then the server speaks TLS."""
    tls_key: Annotated[str | None, string("the path of a file", r"[^\0]{1,4096}")] = None
    """Its key."""
    http2: Annotated[bool, boolean()] = False
    """Whether HTTP/2 is spoken too: experimental, and with TLS only."""
    event_ring_size: Annotated[int, whole(0)] = 8000
    """Events that each session keeps for replay."""
    max_sessions: Annotated[int, whole(1)] = 1000
    """Sessions at one time."""
    idle_seconds: Annotated[float, duration()] = 1800.0
    """After how long without use a session is ended."""
    drain_seconds: Annotated[float | None, duration(zero=True)] = None
    """Over which to spread the ends of streams when the server stops; ``None``: by the broker."""
    refusal: Annotated[Literal["auto", "status"], choice("auto", "status")] = "auto"
    """How a stream is refused: as its client takes it best, or always by the plain status."""
    open_metrics: Annotated[bool, boolean()] = False
    """Whether ``/metrics`` needs no token."""


class GatewayConfig(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The section ``[gateway]``: one node. Durations are in seconds."""

    broker: Annotated[
        str | None,
        string(
            'the URL of a broker, such as "memory:" or "sqlite:///PATH"',
            r"[a-z][a-z0-9+.-]*:.{0,4096}",
            secret=True,
        ),
    ] = None
    """The broker's URL; it may hold a password."""
    data: Annotated[str | None, string("a folder", r"[^\0]{1,4096}")] = None
    """The folder of a durable history: short for SQLite in it."""
    node: Annotated[
        str | None, string("1 to 128 of A-Z a-z 0-9 . _ ~ -", r"[A-Za-z0-9._~-]{1,128}")
    ] = None
    """The node's name; ``None``: one is made up."""
    heartbeat: Annotated[float, duration()] = 15.0
    """After so much silence a stream gets a comment."""
    retry_ms: Annotated[int, whole(1, 3_600_000)] = 3000
    """Milliseconds that a client is told to wait before it comes back."""
    write_timeout: Annotated[float, duration()] = 30.0
    """A write blocked for so long evicts the client."""
    max_age: Annotated[float | None, duration()] = None
    """A stream so old ends, ± 10 %, and its client comes back; ``None``: never."""
    max_channels: Annotated[int, whole(1, 200)] = 100
    """Channels of one stream."""
    max_body_bytes: Annotated[int, whole(1024, _MAX_BYTES)] = _MIB
    """Bytes of a request's body."""
    max_event_bytes: Annotated[int, whole(1024, _MAX_BYTES)] = _MIB
    """Bytes of an event."""
    streams_per_user: Annotated[int, whole(1)] = 32
    """Streams of one user."""
    streams_per_address: Annotated[int, whole(1)] = 256
    """Streams of one address, or of one /64 of IPv6."""
    streams_per_second: Annotated[int, whole(1)] = 2000
    """Streams that begin in a second."""
    trusted_proxies: Annotated[tuple[str, ...], networks()] = ("127.0.0.0/8", "::1/128")
    """Whose ``X-Forwarded-For`` says where a client is."""
    max_backlog_bytes: Annotated[int, whole(_MIB)] = 512 * _MIB
    """Bytes that may wait for all streams together."""
    max_history_bytes: Annotated[int | None, whole(_MIB)] = None
    """The process's budget for in-memory history; ``None`` keeps the default of 256 MiB."""
    presence_ttl: Annotated[float, duration()] = 30.0
    """The time within which a dead node's streams leave presence."""
    unsubscribe_delay: Annotated[float, duration(zero=True)] = 1.0
    """How long a channel is followed after its last subscriber left."""

    @property
    def broker_url(self) -> str:
        """The broker to use: ``broker``, or SQLite in ``data``, or ``memory:``."""
        if self.broker is not None:
            return self.broker
        if self.data is None:
            return "memory:"
        return f"sqlite:///{quote(str(Path(self.data, 'tidegate.sqlite')))}"


class AccessConfig(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The section ``[access]``: who may do what. Durations are in seconds."""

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
    """Where the issuer's keys are, instead of ``jwt_key``."""
    issuer: Annotated[str | None, string("a text", r"[^\0]{1,1024}")] = None
    """The ``iss`` that a token must have."""
    audience: Annotated[str | None, string("a text", r"[^\0]{1,1024}")] = None
    """The ``aud`` that a token must have; ``None``: it must have none."""
    leeway: Annotated[float, duration(zero=True)] = 0.0
    """By how much the issuer's clock may be wrong."""
    cookie: Annotated[str, string("a cookie's name", r"[A-Za-z0-9_.-]{1,128}")] = "tidegate_token"
    """The cookie that may bear a token."""
    api_keys: Annotated[
        tuple[str, ...],
        strings(
            'a list of keys of at least 32 characters, as they are, as "sha256:HEX" or "env:NAME"',
            r"env:.{1,256}|sha256:[0-9a-f]{64}|(?!sha256:)[!-+\--~]{32,4096}",
            secret=True,
            from_environ=True,
        ),
    ] = ()
    """What back ends present, which may do everything."""
    webhook: Annotated[
        str | None, string("an http URL", r"https?://[!-~]{1,2048}", secret=True)
    ] = None
    """What is asked about clients that bear no token."""
    webhook_timeout: Annotated[float, duration()] = 5.0
    """How long it may take to answer."""
    webhook_ttl: Annotated[float, duration()] = 10.0
    """How long its answer counts."""
    ticket_key: Annotated[
        str | None,
        string(
            'at least 32 characters of visible ASCII, or "env:NAME"',
            r"env:.{1,256}|[!-~]{32,4096}",
            secret=True,
            from_environ=True,
        ),
    ] = None
    """What tickets are signed with, the same on all nodes."""

    @property
    def is_set(self) -> bool:
        """Whether it says who may do anything."""
        return bool(
            self.jwt_key or self.jwt_key_file or self.jwks_url or self.api_keys or self.webhook
        )


class NamespaceOptions(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A section ``[namespaces.NAME]``: what of a `Namespace` a file can express.

    Its defaults are those of `Namespace`, which is what a configuration holds in the end.
    """

    history_size: Annotated[int, whole(0, 10_000_000)] = 1000
    """Events kept."""
    history_ttl: Annotated[float, duration()] = 3600.0
    """How long after the last publish they are dropped."""
    idempotency_ttl: Annotated[float | None, duration()] = None
    """How long an idempotency key is remembered; ``None``: as long as ``history_ttl``."""
    recovery: Annotated[Recovery, choice("all", "latest")] = "all"
    """What a returning client gets."""
    slow: Annotated[SlowPolicy, choice("evict", "conflate", "drop_oldest")] = "evict"
    """What is done for a subscriber that does not keep up."""
    max_subscribers: Annotated[int | None, whole(1)] = None
    """Per channel and node; ``None`` for no limit."""
    anonymous: Annotated[bool, boolean()] = False
    """Who has no credentials may read, too."""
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
    """Where a channel's state comes from."""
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
