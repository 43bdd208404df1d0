"""What `tidegate serve` is told, and which of it is refused."""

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

__all__ = ["ServerSettings"]

_log = logging.getLogger("tidegate.server")


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerSettings:
    """The settings of a server; a wrong one is refused when it is made.

    Raises:
        ServeError: a setting makes no sense, or would open the server to strangers; the
            message says what to change.
    """

    host: str = "127.0.0.1"
    """The address to bind."""
    port: int = 8765
    """The port to bind; 0 takes a free one."""
    workers: int = 1
    """The number of worker processes."""
    event_ring_size: int = 8000
    """Events that each session keeps for replay; more than 1,000,000 becomes that."""
    token: str | None = field(default=None, repr=False)
    """What every client must present; needed to bind anything but loopback."""
    dev: bool = False
    """For development: pages of any origin on this machine may call the server."""
    allow_origins: tuple[str, ...] = ()
    """Origins of other servers whose pages may call this one; ``*`` for any."""
    tls_cert: str | None = None
    """The path of a certificate with its chain, in PEM: the server speaks TLS, not plain HTTP."""
    tls_key: str | None = None
    """The path of its key."""
    http2: bool = False
    """Whether to speak HTTP/2 too; experimental. It needs TLS, and the extra ``http2``."""
    max_sessions: int = 1000
    """Sessions at one time."""
    idle_seconds: float = 1800.0
    """After how long without use a session is ended."""
    drain_seconds: float | None = None
    """Over which to spread the ends of streams when the server stops; ``None``: see `Gateway`."""
    pid_file: Path | None = None
    """Where to say which process this is; ``None``: where ``tidegate drain`` looks for it."""
    refusal: RefusalForm = "auto"
    """``status`` refuses streams with a plain status also where browsers would not come back."""
    open_metrics: bool = False
    """Whether ``/metrics`` needs no token."""
    gateway: GatewayConfig = field(default_factory=GatewayConfig)
    """What channels are served with, and where their histories live."""
    access: AccessConfig = field(default_factory=AccessConfig)
    """Who may do what, beside who bears the token."""
    events: EventsConfig = field(default_factory=EventsConfig)
    """The event bus whose outbox this server relays."""
    namespaces: tuple[Namespace, ...] = ()
    """The options of channels, by namespace; none at all: every channel has the defaults."""

    def __post_init__(self) -> None:
        """Refuse what makes no sense together."""
        if not self.host:
            raise ServeError("--host is empty; give an address, such as 127.0.0.1")
        if not 0 <= self.port <= 65535:
            raise ServeError(f"--port is 0 to 65535, not {self.port}")
        if not 1 <= self.workers <= 256:
            raise ServeError(f"--workers must be 1 to 256, not {self.workers}")
        if self.event_ring_size < 0:
            raise ServeError(f"--event-ring-size is 0 or more, not {self.event_ring_size}")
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
            raise ServeError(f"refusal is auto or status, not {str(self.refusal)[:80]!a}")
        if (self.tls_cert is None) != (self.tls_key is None):
            raise ServeError("--tls-cert and --tls-key go together; give both files, or neither")
        if self.http2 and self.tls_cert is None:
            raise ServeError(
                "--http2 needs --tls-cert and --tls-key: browsers speak HTTP/2 over TLS only"
            )
        self._check_token()
        self._check_origins()

    @classmethod
    def from_config(cls, config: Config, **flags: Any) -> Self:
        """Make the settings of a configuration.

        Args:
            config: what `tidegate.config.load_config` returned.
            flags: settings by name that go before those of ``[server]``.

        Raises:
            ServeError: as the class does.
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
        """Whether anybody needs credentials."""
        return self.token is not None or self.access.is_set

    def _check_token(self) -> None:
        if self.token is not None and not (
            self.token
            and self.token.isascii()
            and self.token.isprintable()
            and " " not in self.token
        ):
            raise ServeError("--token must be visible ASCII without spaces, and not empty")
        if self.on_loopback:
            return
        if self.dev:
            raise ServeError(
                f"--dev serves this machine only, and {self.host} is reached from others; "
                "bind --host 127.0.0.1, or leave --dev away and give a --token"
            )
        if not self.is_guarded:
            raise ServeError(
                f"{self.host} is reached from other machines, and nothing guards the server; "
                "give a --token (or TIDEGATE_TOKEN), configure [access], or bind --host 127.0.0.1"
            )

    def _check_origins(self) -> None:
        for origin in self.allow_origins:
            if origin == "*":
                if not self.is_guarded:
                    raise ServeError(
                        "--allow-origin '*' lets every web page that you visit call the server; "
                        "give a --token, or name the origins"
                    )
            elif not is_origin(origin):
                raise ServeError(
                    f"--allow-origin {origin!a} is no origin; "
                    "write it as browsers do, such as https://app.example or http://localhost:3000"
                )
