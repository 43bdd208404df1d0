"""Settings of ``tidegate serve`` and their validation."""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Self

from tidegate.channel.options import MAX_RING_SIZE
from tidegate.config import AccessConfig, GatewayConfig
from tidegate.config.events import EventsConfig
from tidegate.errors import ServeError
from tidegate.server.hosts import is_loopback, is_origin

if TYPE_CHECKING:
    from pathlib import Path

    from tidegate.config import Config
    from tidegate.gateway.namespaces import Namespace
    from tidegate.stream.responses import RefusalForm


_log = logging.getLogger("tidegate.server")


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerSettings:
    """Server settings, validated on construction.

    Raises:
        ServeError: a setting is invalid or would expose the server without authentication.
    """

    host: str = "127.0.0.1"
    """The address to bind."""
    port: int = 8765
    """The port to bind. 0 selects a free one."""
    workers: int = 1
    """The number of worker processes."""
    event_ring_size: int = 8000
    """Events that each session keeps for replay, capped at 1,000,000."""
    token: str | None = field(default=None, repr=False)
    """Bearer token with full access. The server needs this, `access` or `dev`."""
    dev: bool = False
    """Gives full access without authentication, also to pages from any loopback origin."""
    allow_origins: tuple[str, ...] = ()
    """Origins allowed by CORS, or ``*`` for any."""
    tls_cert: str | None = None
    """Path to a PEM certificate chain. Enables TLS instead of plain HTTP."""
    tls_key: str | None = None
    """Path to the certificate's private key."""
    http2: bool = False
    """Enables experimental HTTP/2. Requires TLS and the ``http2`` extra."""
    max_sessions: int = 1000
    """The maximum number of concurrent sessions."""
    idle_seconds: float = 1800.0
    """Idle time after which a session is deleted."""
    drain_seconds: float | None = None
    """Period over which streams are closed at shutdown. ``None`` uses the `Gateway` default."""
    pid_file: Path | None = None
    """Path of the PID file. ``None`` uses a directory that ``tidegate drain`` searches."""
    refusal: RefusalForm = "auto"
    """``status`` refuses streams with an HTTP status, even though browsers then stop retrying."""
    open_metrics: bool = False
    """Whether ``/metrics`` needs no token."""
    gateway: GatewayConfig = field(default_factory=GatewayConfig)
    """Gateway and broker settings."""
    access: AccessConfig = field(default_factory=AccessConfig)
    """Authentication and authorization settings in addition to `token`."""
    events: EventsConfig = field(default_factory=EventsConfig)
    """The event bus whose outbox this server relays."""
    namespaces: tuple[Namespace, ...] = ()
    """Channel options by namespace. If empty, all channels use the defaults."""
    wait: float = 0.0
    """Seconds to wait at startup for a broker or database that is unreachable."""

    def __post_init__(self) -> None:
        """Validate the settings."""
        if not self.host:
            raise ServeError("--host is empty; give an address, such as 127.0.0.1")
        if not 0 <= self.port <= 65535:
            raise ServeError(f"--port must be 0 to 65535, not {self.port}")
        if not 1 <= self.workers <= 256:
            raise ServeError(f"--workers must be 1 to 256, not {self.workers}")
        if self.event_ring_size < 0:
            raise ServeError(f"--event-ring-size must be 0 or more, not {self.event_ring_size}")
        if self.event_ring_size > MAX_RING_SIZE:
            _log.warning(
                "--event-ring-size %d is more than the maximum; %d is used",
                self.event_ring_size,
                MAX_RING_SIZE,
            )
            object.__setattr__(self, "event_ring_size", MAX_RING_SIZE)
        if self.max_sessions < 1 or self.idle_seconds <= 0 or (self.drain_seconds or 0) < 0:
            raise ServeError(
                "max_sessions and idle_seconds must be positive, drain_seconds not negative"
            )
        if self.refusal not in {"auto", "status"}:
            raise ServeError(f"refusal must be auto or status, not {str(self.refusal)[:80]!a}")
        if (self.tls_cert is None) != (self.tls_key is None):
            raise ServeError("--tls-cert and --tls-key must be used together; set both or neither")
        if self.http2 and self.tls_cert is None:
            raise ServeError(
                "--http2 needs --tls-cert and --tls-key: browsers support HTTP/2 only over TLS"
            )
        self._check_token()
        self._check_origins()

    @classmethod
    def from_config(cls, config: Config, **flags: Any) -> Self:
        """Build settings from a loaded configuration. `flags` override ``[server]``.

        Raises:
            ServeError: the resulting settings are invalid.
        """
        server = {name: getattr(config.server, name) for name in config.server.__struct_fields__}
        given: dict[str, Any] = {"gateway": config.gateway, "access": config.access}
        return cls(**given, events=config.events, namespaces=config.namespaces, **server | flags)

    @property
    def on_loopback(self) -> bool:
        """Whether only this machine can reach the server."""
        return is_loopback(self.host)

    @property
    def is_guarded(self) -> bool:
        """Whether authentication is configured."""
        return self.token is not None or self.access.is_set

    def _check_token(self) -> None:
        if self.token is not None and not (
            self.token
            and self.token.isascii()
            and self.token.isprintable()
            and " " not in self.token
        ):
            raise ServeError("--token must be visible ASCII without spaces, and not empty")
        if self.dev and not self.on_loopback:
            raise ServeError(
                f"--dev is for local use only, but {self.host} is reachable from other machines; "
                "bind --host 127.0.0.1, or replace --dev with --token"
            )
        if self.dev or self.is_guarded:
            return
        remedy = "pass --dev to give full access to everyone who can reach it"
        if not self.on_loopback:
            remedy = "bind --host 127.0.0.1 and pass --dev"
        raise ServeError(
            "the server has no authentication; set --token (or TIDEGATE_TOKEN), configure "
            f"[access], or {remedy}"
        )

    def _check_origins(self) -> None:
        for origin in self.allow_origins:
            if origin == "*":
                if not self.is_guarded:
                    raise ServeError(
                        "--allow-origin '*' lets every web page that you visit call the server; "
                        "set --token, or list specific origins"
                    )
            elif not is_origin(origin):
                raise ServeError(
                    f"--allow-origin {origin!a} is not a valid origin; "
                    "use scheme://host[:port], such as https://app.example or http://localhost:3000"
                )
