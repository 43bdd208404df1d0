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
_CLAIM: Final = string("a string of 1 to 1,024 characters", r"[^\0]{1,1024}")


class ServerConfig(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The ``[server]`` section, for ``tidegate serve``. Durations are in seconds."""

    host: Annotated[str, string("an address or a host name", r"[^\s/]{1,255}")] = "127.0.0.1"
    """The address to bind."""
    port: Annotated[int, integer(0, 65535)] = 8765
    """The port to bind; 0 takes a free one."""
    workers: Annotated[int, integer(1, 256)] = 1
    """Server processes. More than one needs a shared broker, and disables sessions."""
    token: Annotated[
        str | None,
        string(
            'visible ASCII without spaces, or "env:NAME"',
            r"[!-~]{1,4096}",
            secret=True,
            from_environ=True,
        ),
    ] = None
    """A bearer token with full access.

    Without ``[access]``, every request needs it, except for health checks, ``/login`` and static
    assets.
    """
    dev: Annotated[bool, boolean()] = False
    """Gives full access without authentication, also to a proxy's clients. Loopback only."""
    allow_origins: Annotated[
        tuple[str, ...], strings('a list of origins such as "https://app.example"', r"[!-~]{1,512}")
    ] = ()
    """The allowed CORS origins. ``"*"`` requires a token or ``[access]``."""
    tls_cert: Annotated[str | None, string("the path of a file", r"[^\0]{1,4096}")] = None
    """A PEM certificate chain, relative to the configuration file. It enables HTTPS."""
    tls_key: Annotated[str | None, string("the path of a file", r"[^\0]{1,4096}")] = None
    """The certificate's private key, in PEM."""
    http2: Annotated[bool, boolean()] = False
    """Enables HTTP/2, which is experimental. It needs TLS and the extra ``http2``."""
    event_ring_size: Annotated[int, integer(0)] = 8000
    """Events that each session keeps for replay. A warning caps it at 1,000,000."""
    max_sessions: Annotated[int, integer(1)] = 1000
    """The maximum number of sessions. At the limit, unused closed sessions make room."""
    idle_seconds: Annotated[float, duration()] = 1800.0
    """An unused session closes after this time."""
    drain_seconds: Annotated[float | None, duration(zero=True)] = None
    """The period over which a shutdown closes streams.

    If unset, it is 10 s with a shared broker, and otherwise 0.
    """
    refusal: Annotated[Literal["auto", "status"], choice("auto", "status")] = "auto"
    """``"auto"`` rejects a stream in the form that suits its client.

    ``"status"`` always uses the HTTP status.
    """
    open_metrics: Annotated[bool, boolean()] = False
    """Serves ``/metrics`` without authentication."""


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
    """The broker, which holds the history of channels.

    If unset, the history is in memory, and a revocation fails because it would not last.
    """
    data: Annotated[str | None, string("a folder", r"[^\0]{1,4096}")] = None
    """A directory for the SQLite broker's ``tidegate.sqlite``, created if missing.

    It is relative to the configuration file if set there, and otherwise to the working directory.
    Setting both ``data`` and ``broker`` in one place, such as the file, is an error.
    """
    node: Annotated[
        str | None, string("1 to 128 of A-Z a-z 0-9 . _ ~ -", r"[A-Za-z0-9._~-]{1,128}")
    ] = None
    """The node's name. If unset, it is generated."""
    heartbeat: Annotated[float, duration()] = 15.0
    """An idle stream receives the comment ``: hb`` at this interval."""
    retry_ms: Annotated[int, integer(1, 3_600_000)] = 3000
    """The reconnect delay sent to clients, in milliseconds, ± 20 %."""
    write_timeout: Annotated[float, duration()] = 30.0
    """A client is evicted if a write blocks for this long."""
    max_age: Annotated[float | None, duration()] = None
    """Streams close gracefully after this time, ± 10 %.

    Their clients reconnect, possibly to another node. If unset, there is no limit.
    """
    max_channels: Annotated[int, integer(1, 200)] = 100
    """The channel limit per stream."""
    max_body_bytes: Annotated[int, integer(1024, _MAX_BYTES)] = _MIB
    """The request body size limit."""
    max_event_bytes: Annotated[int, integer(1024, _MAX_BYTES)] = _MIB
    """The event size limit. To publish over HTTP, raise ``max_body_bytes`` too."""
    streams_per_user: Annotated[int, integer(1)] = 32
    """Concurrent streams per user, including sessions. It is approximate across nodes."""
    streams_per_address: Annotated[int, integer(1)] = 256
    """Concurrent streams per IPv4 address or IPv6 /64, including authenticated streams."""
    streams_per_second: Annotated[int, integer(1)] = 2000
    """The rate limit for new streams."""
    trusted_proxies: Annotated[tuple[str, ...], networks()] = ("127.0.0.0/8", "::1/128")
    """The proxies whose ``X-Forwarded-For`` is trusted.

    If a local proxy omits the header, its clients count as loopback clients and have no limits.
    """
    max_backlog_bytes: Annotated[int, integer(_MIB)] = 512 * _MIB
    """The total bytes queued for all streams.

    Above it, the clients with the most unread data are disconnected, and then resume.
    """
    max_history_bytes: Annotated[int | None, integer(_MIB)] = None
    """The process's budget for history in memory, including sessions. If unset, it is 256 MiB."""
    presence_ttl: Annotated[float, duration()] = 30.0
    """A dead node's streams leave presence within this time. Use the same value on all nodes."""
    unsubscribe_delay: Annotated[float, duration(zero=True)] = 1.0
    """How long the node stays subscribed at the broker after a channel's last subscriber leaves."""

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
    """A file containing that key, instead of ``jwt_key``. It is relative to the configuration file.
    """
    jwks_url: Annotated[
        str | None, string("an http URL", r"https?://[!-~]{1,2048}", secret=True)
    ] = None
    """The issuer's JWKS URL, instead of ``jwt_key``."""
    issuer: Annotated[str | None, _CLAIM] = None
    """The required ``iss`` claim. If unset, any issuer is accepted."""
    audience: Annotated[str | None, _CLAIM] = None
    """The required ``aud`` claim. If unset, a token must not have that claim."""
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
    """Backend API keys with full access. A key is visible ASCII without commas."""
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
    """The ticket signing key, which must be the same on all nodes. If unset, it is derived."""

    @property
    def is_set(self) -> bool:
        """Whether any authentication method is configured."""
        return bool(
            self.jwt_key or self.jwt_key_file or self.jwks_url or self.api_keys or self.webhook
        )


class NamespaceOptions(Section, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A ``[namespaces.NAME]`` section. It is loaded as a `Namespace`, with the same defaults."""

    history_size: Annotated[int, integer(0, 10_000_000)] = 1000
    """Events kept per channel for replay; 0 disables the history."""
    history_ttl: Annotated[float, duration()] = 3600.0
    """Events expire this long after the channel's last publish.

    A node can still replay the events that it has cached.
    """
    idempotency_ttl: Annotated[float | None, duration()] = None
    """How long an idempotency key is remembered. If unset, it is ``history_ttl``."""
    recovery: Annotated[Recovery, choice("all", "latest")] = "all"
    """``"all"`` replays every missed event. ``"latest"`` keeps and replays only the newest."""
    slow: Annotated[SlowPolicy, choice("evict", "conflate", "drop_oldest")] = "evict"
    """What happens when a client reads too slowly.

    ``"evict"`` disconnects it, and it resumes without loss. ``"conflate"`` skips to each channel's
    newest event. ``"drop_oldest"`` drops its oldest unread events and sends a resync.
    """
    max_subscribers: Annotated[int | None, integer(1)] = None
    """The subscribers of a channel on one node.

    Above it, a stream lists the channel in ``denied``. If unset, there is no limit.
    """
    anonymous: Annotated[bool, boolean()] = False
    """Allows reading without credentials."""
    publish_from_client: Annotated[bool, boolean()] = False
    """Users who may read a channel may also publish to it."""
    presence: Annotated[bool, boolean()] = False
    """Tracks who is subscribed to each channel."""
    join_leave: Annotated[bool, boolean()] = False
    """Also publishes an event when a stream joins or leaves. It implies ``presence``."""
    snapshot: Annotated[
        str | None,
        string(
            '"stored" or the http URL of a webhook', r"stored|https?://[!-~]{1,2048}", secret=True
        ),
    ] = None
    """The source of a channel's full state after a resync. In Python, it can also be a callable."""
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
