"""NATS URLs and a supervised connection."""

from __future__ import annotations

import asyncio
import inspect
import itertools
import logging
import os
import random
import re
import secrets
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self
from urllib.parse import parse_qsl, unquote, urlsplit

from tidegate._internal.clock import monotonic
from tidegate._internal.extras import needs_extra
from tidegate._internal.tasks import Jobs
from tidegate.errors import BrokerUnavailable, ConfigError

with needs_extra("nats", "nats"):
    import_module("nats")  # `-X lazy_imports=all` defers import statements
    from nats import errors
    from nats.aio.client import Client

if TYPE_CHECKING:
    from collections.abc import Sequence


_log = logging.getLogger("tidegate.nats")

_OPTIONS: Final = (
    "prefix",
    "replicas",
    "max_bytes",
    "creds",
    "nkey",
    "tls_ca",
    "tls_cert",
    "tls_key",
)
_MIN_VERSION: Final = (2, 12)
_MIN_PAYLOAD: Final = 1024 * 1024
_HEADER_BYTES: Final = 512
_PING_INTERVAL: Final = 1.0
_RECONNECT_PAUSE: Final = 0.1
_FULL_SECONDS: Final = 10.0
_WILDCARD_SID: Final = 10**15
_SERVERS: Final = re.compile(r"(?i)(nats|tls)://(?:([^/?#]*)@)?([^/?#]+)/?")
_PRIVATE_ATTRIBUTES: Final = ("_flush_queue", "_pending_data_size", "_transport")
_PRIVATE_METHODS: Final = {
    "_close": ["status", "do_cbs"],
    "_flush_pending": ["force_flush"],
    "_process_err": ["err_msg"],
    "_process_info": ["info", "initial_connection"],
    "_process_msg": ["sid", "subject", "reply", "data", "headers"],
    "_send_command": ["cmd"],
}


@dataclass(frozen=True, kw_only=True)
class NatsUrl:
    """A parsed URL. Its string form omits credentials."""

    scheme: str
    servers: tuple[str, ...]
    prefix: str
    replicas: int
    max_bytes: int = 0
    files: dict[str, str]
    credentials: dict[str, str] = field(repr=False)

    def __str__(self) -> str:
        return f"{self.scheme}://{','.join(self.servers)}"

    @classmethod
    def parse(cls, url: str) -> Self:
        """Parse ``nats://[USER:PASSWORD@|TOKEN@]HOST[:PORT][,HOST...][?OPTIONS]``, or ``tls://``.

        Each host may repeat the scheme and the credentials.

        Raises:
            ConfigError: the URL is invalid. The message quotes no part that could be a password.
        """
        address, _, query = url.strip().partition("?")
        parts = re.split(r"(?i)\s*,\s*(?=(?:nats|tls)://)", address)
        matches = [match for part in parts if (match := _SERVERS.fullmatch(part))]
        servers = [_parse_server(host.strip()) for match in matches for host in match[3].split(",")]
        if len(matches) < len(parts) or not all(servers) or re.search("[#@]", query):
            raise ConfigError(
                "The NATS URL is invalid. Use nats://[USER:PASSWORD@]HOST[:PORT][,HOST[:PORT]] "
                "or tls://..., and percent-encode special characters."
            )
        if len(logins := {match[2] for match in matches if match[2]}) > 1:
            raise ConfigError("The NATS URL has different credentials per server. Use the same.")
        options = dict(parse_qsl(query, keep_blank_values=True))
        if unknown := options.keys() - _OPTIONS:
            raise ConfigError(
                f"The NATS URL has the unknown option {min(unknown)!a}. Use {', '.join(_OPTIONS)}."
            )
        prefix = options.pop("prefix", "tidegate")
        replicas = options.pop("replicas", "1")
        if not re.fullmatch(r"[A-Za-z0-9_-]{1,64}", prefix):
            raise ConfigError(f"NATS prefix {prefix!a} is invalid. Use 1 to 64 of A-Z a-z 0-9 _ -")
        if not re.fullmatch(r"[1-5]", replicas):
            raise ConfigError(f"NATS replicas {replicas!a} is invalid. Use 1 to 5.")
        if not re.fullmatch(r"0|[1-9][0-9]{6,17}", size := options.pop("max_bytes", "0")):
            raise ConfigError(f"NATS max_bytes {size!a} is invalid. Use an integer from 1000000.")
        if "tls_key" in options and "tls_cert" not in options:
            raise ConfigError("The NATS URL has tls_key without tls_cert. Add tls_cert.")
        user, colon, password = map(unquote, "".join(logins).partition(":"))
        credentials = {"user": user, "password": password} if colon else {"token": user}
        return cls(
            scheme="tls" if any(match[1].lower() == "tls" for match in matches) else "nats",
            servers=tuple(servers),
            prefix=prefix,
            replicas=int(replicas),
            max_bytes=int(size),
            files=options,
            credentials=credentials if user else {},
        )

    def load_options(self) -> dict[str, Any]:
        """Return nats-py's authentication and TLS options, reading the files they name."""
        files = self.files
        options: dict[str, Any] = {**self.credentials, "user_credentials": files.get("creds")}
        try:
            contents = {name: Path(path).read_bytes() for name, path in files.items()}
            if "nkey" in files:
                options["nkeys_seed_str"] = contents["nkey"].decode().strip()
            if self.scheme == "tls" or any(name.startswith("tls_") for name in files):
                options["tls"] = ssl.create_default_context(cafile=files.get("tls_ca"))
            if "tls_cert" in files:
                options["tls"].load_cert_chain(files["tls_cert"], files.get("tls_key"))
        except (OSError, ValueError) as error:
            raise ConfigError(
                f"Cannot load a file for NATS at {self}: {error}. Check {', '.join(files)}."
            ) from None
        return options


def _parse_server(text: str) -> str:
    """Return ``HOST:PORT``, or an empty string if the address is invalid."""
    with suppress(ValueError):
        parts = urlsplit(f"//{text}")
        if (host := parts.hostname) and parts.port != 0:
            return f"{f'[{host}]' if ':' in host else host}:{parts.port or 4222}"
    return ""


class NotExecuted(BrokerUnavailable):
    """A request failed and is known to have had no effect."""


class Outgoing(NamedTuple):
    """A message to send. The subject and headers must be escaped to visible ASCII."""

    subject: str
    data: bytes = b""
    headers: dict[str, str] | None = None


class Incoming(NamedTuple):
    """A received message. Headers are parsed on demand."""

    subject: bytes
    reply: bytes
    data: bytes
    headers: bytes

    @property
    def status(self) -> int:
        """The status code of a control message from the server, otherwise 0."""
        return int(self.headers[9:12]) if self.headers[9:12].isdigit() else 0

    def header(self, name: bytes) -> bytes:
        """Return a header's value, or an empty one."""
        return self.headers.partition(b"\r\n%b:" % name)[2].partition(b"\r\n")[0].strip()


_Handler = Callable[[Incoming], Awaitable[None]]


class _Client(Client):
    """nats-py's client without its task and queue per subscription.

    A node may subscribe to one channel per user. All use of nats-py's internals is in this class.
    """

    def __init__(self, handlers: dict[int, _Handler]) -> None:
        super().__init__()
        self._handlers = handlers
        self.account_payload = 0
        self.trying = 0  # the id of the optional subscription that the server is processing
        changed = [name for name in _PRIVATE_ATTRIBUTES if not hasattr(self, name)]
        for name, expected in _PRIVATE_METHODS.items():
            method = getattr(super(), name, None)
            if not method or [*inspect.signature(method).parameters][: len(expected)] != expected:
                changed.append(name)
        if changed:
            raise _build_incompatibility(changed)

    def check_transport(self) -> None:
        """Check the private name that only exists once connected."""
        if not hasattr(self._transport, "_io_writer"):
            raise _build_incompatibility(["_io_writer"])

    async def send_line(self, line: str) -> None:
        """Buffer a protocol line until the next publish or ping."""
        if self.is_connected:
            await self._send_command(f"{line}\r\n".encode())

    async def send_message(self, message: Outgoing, reply: str) -> None:
        """Like `publish`, without its costly header validation."""
        subject, data, headers = message
        if headers:
            lines = "".join([f"{name}: {value}\r\n" for name, value in headers.items()])
            block = f"NATS/1.0\r\n{lines}\r\n"
            head = f"HPUB {subject} {reply} {len(block)} {len(block) + len(data)}\r\n{block}"
        else:
            head = f"PUB {subject} {reply} {len(data)}\r\n"
        await self._send_command(b"%b%b\r\n" % (head.encode(), data))
        if self._flush_queue is not None and self._flush_queue.empty():
            await self._flush_pending()

    async def abort(self) -> None:
        """Close without waiting for an unresponsive server."""
        if writer := getattr(self._transport, "_io_writer", None):
            with suppress(AttributeError):  # a TLS transport that is already closed
                writer.transport.abort()
            await self.close()

    async def _close(self, status: int, do_cbs: bool = True) -> None:
        # Flushing to a connection that was reset would raise before the callbacks have run.
        self._pending_data_size = 0
        await super()._close(status, do_cbs)

    async def _process_err(self, err_msg: str) -> None:
        # At the limit of subscriptions, the server keeps the connection, but nats-py closes it.
        if self.trying and "subscription" in err_msg:
            self._handlers.pop(self.trying, None)
        else:
            await super()._process_err(err_msg)

    async def _process_info(self, info: dict[str, Any], initial_connection: bool = False) -> None:
        # The account's limit arrives in a second INFO, which nats-py does not apply.
        self.account_payload = max(0, info.get("max_payload", 0))
        await super()._process_info(info, initial_connection)

    async def _process_msg(
        self, sid: int, subject: bytes, reply: bytes, data: bytes, headers: bytes
    ) -> None:
        if handler := self._handlers.get(sid):
            try:
                await handler(Incoming(subject, reply, data, headers or b""))
            except Exception:  # noqa: BLE001 - it would end the read loop
                _log.exception("Ignored a NATS message on %a", subject)


def _build_incompatibility(names: list[str]) -> ConfigError:
    return ConfigError(
        f"The installed nats-py has changed {', '.join(names)}, which Tidegate uses. "
        "Install nats-py 2.17, or upgrade Tidegate."
    )


class Connection(Jobs):
    """Reconnects and resubscribes. Unlike nats-py's reconnect, it never resends a message.

    Errors after `open` omit the address, because they can reach clients. The log has it.

    Attributes:
        generation: changes on every connect and disconnect.
        denied: the server's last permission error.
    """

    def __init__(self, url: NatsUrl, timeout: float) -> None:
        super().__init__(_log)
        self.url = url
        self.timeout = timeout
        self.generation = 0
        self.denied = ""
        self.closed = False
        self.inbox = f"_INBOX.{secrets.token_hex(8)}"
        self._servers = itertools.cycle(random.sample(url.servers, len(url.servers)))
        self._ids = itertools.count(1)
        self._subjects = {f"{self.inbox}.*": 0}
        self._optional: dict[str, int] = {}  # from `try_subscribe`; refused ids have no handler
        self._handlers: dict[int, _Handler] = {0: self._on_reply}
        self._client = _Client(self._handlers)
        self._replies: dict[bytes, asyncio.Future[Incoming | None]] = {}
        self._lost = asyncio.Event()
        self._reason = ""
        self._connected_at = self._full_until = 0.0
        self._abandoned = self._use_wildcards = False
        self._numerous = (f"{url.prefix}.live.", f"{self.inbox}.read.")

    @property
    def max_data(self) -> int:
        """The largest message body that the server and the account accept."""
        return (self._client.account_payload or self._client.max_payload) - _HEADER_BYTES

    @property
    def full(self) -> bool:
        """Whether any process recently had a write rejected for lack of storage."""
        return monotonic() < self._full_until

    async def report_full(self, problem: str) -> None:
        """Ask all processes to free storage, which their streams share."""
        if not self.full:
            _log.warning("%s (%s)", problem, self.url)
        if monotonic() > self._full_until - _FULL_SECONDS / 2:
            await self._on_full()
            await self.send(Outgoing(f"{self.url.prefix}.full"))

    def abandon_server(self) -> None:
        """Reconnect to the next server, unless this connection is new."""
        self._abandoned = monotonic() > self._connected_at + 2 * self.timeout

    async def open(self) -> None:
        """Connect to any of the servers. Raises `BrokerUnavailable` or `ConfigError`."""
        await self.subscribe(f"{self.url.prefix}.full", self._on_full)
        for remaining in reversed(range(len(self.url.servers))):
            try:
                await self._connect()
                break
            except BrokerUnavailable:
                if not remaining:
                    raise
        self.spawn(self._supervise())

    async def close(self) -> None:
        """Cancel spawned tasks, disconnect and fail pending requests."""
        self.closed = True
        await self.cancel_tasks()
        await self._disconnect()

    async def subscribe(self, subject: str, handler: _Handler, queue: str = "") -> None:
        """Subscribe, effective before the next message sent. The handler runs in the read loop.

        There is one subscription per subject and queue group.
        """
        if (key := f"{subject} {queue}".rstrip()) not in self._subjects:
            await self._drop_optional()  # they may occupy the account's last places
            sid = self._subjects[key] = next(self._ids)
            self._handlers[sid] = handler
            if not self._has_wildcard(key):
                await self._client.send_line(f"SUB {key} {sid}")

    async def try_subscribe(self, subject: str, handler: _Handler, queue: str) -> bool:
        """Subscribe if the account allows it. Return ``False`` once the server has refused.

        The subscription ends with the next `subscribe` or disconnect, so call this regularly.
        """
        key = f"{subject} {queue}"
        if key not in self._optional:
            sid = next(self._ids)
            # An error does not name its command. The server responds in order, so two messages
            # to our own inbox enclose the error that belongs to this subscription.
            marker = f"{self.inbox}.trying"
            await self.send(Outgoing(marker, b"%d" % sid))
            self._optional[key] = sid
            self._handlers[sid] = handler
            await self._client.send_line(f"SUB {key} {sid}")
            await self.send(Outgoing(marker, b"0"))
        return self._optional.get(key) in self._handlers

    async def unsubscribe(self, subject: str, queue: str = "") -> None:
        """Remove a subscription if it exists."""
        key = f"{subject} {queue}".rstrip()
        if sid := self._subjects.pop(key, None) or self._optional.pop(key, None):
            self._handlers.pop(sid, None)
            await self._client.send_line(f"UNSUB {sid}")

    async def drain(self, subject: str) -> None:
        """Remove a subscription after receiving what the server has already sent to it."""
        try:
            await self._client.send_line(f"UNSUB {self._subjects[subject]}")
            await self.ping()
        finally:
            await self.unsubscribe(subject)

    async def ping(self) -> None:
        """Wait until the server has processed everything sent so far."""
        deadline = asyncio.get_running_loop().time() + self.timeout
        await self.request([Outgoing(f"{self.inbox}.ping")], deadline)

    async def send(self, message: Outgoing, reply: str = "") -> None:
        """Send a message without suspending. Raises `NotExecuted` while disconnected."""
        if not self._client.is_connected:
            raise NotExecuted(self.describe("is not connected"))
        if len(message.data) > self.max_data:
            raise BrokerUnavailable(self.describe_oversize(len(message.data)))
        await self._client.send_message(message, reply)

    async def request(self, messages: Sequence[Outgoing], deadline: float) -> Incoming:
        """Send messages, and return the response to the last one or an earlier rejection."""
        loop = asyncio.get_running_loop()
        reply = f"{self.inbox}.{next(self._ids)}"
        future = self._replies[reply.encode()] = loop.create_future()
        timer = loop.call_at(deadline, _resolve, future, None)
        largest = (
            max(messages, key=lambda message: len(message.data)) if len(messages) > 1 else None
        )
        try:
            for index, message in enumerate(messages[:-1]):
                await self.send(message, f"{reply}-" if not index or message is largest else "")
            await self.send(messages[-1], reply)
            response: Incoming | None = await future
        finally:
            timer.cancel()
            del self._replies[reply.encode()]
        if response is None:
            raise BrokerUnavailable(self.describe("did not respond"))
        return response

    def describe(self, problem: str) -> str:
        """Add the server's last reason to a problem."""
        reason = self._reason or self.denied
        return f"NATS {problem} ({reason})" if reason else f"NATS {problem}"

    def describe_oversize(self, size: int) -> str:
        """Explain that a message is too large."""
        return (
            f"A message of {size} bytes exceeds the {self.max_data} that NATS "
            "accepts. Raise max_payload for the server or the account."
        )

    async def _drop_optional(self) -> None:
        for key in list(self._optional):
            await self.unsubscribe(key)

    def _has_wildcard(self, subject: str) -> bool:
        return self._use_wildcards and subject.startswith(self._numerous)

    async def _on_wildcard(self, message: Incoming) -> None:
        if sid := self._subjects.get(message.subject.decode()):
            await self._handlers[sid](message)

    async def _on_full(self, _: Incoming | None = None) -> None:
        self._full_until = monotonic() + _FULL_SECONDS

    async def _on_reply(self, message: Incoming) -> None:
        if message.subject.endswith(b"-") and not message.data:
            return  # part of a batch was accepted
        if message.subject.endswith(b".trying"):
            self._client.trying = int(message.data)
            return
        # A ping is a request to this connection's own inbox, and serves as its own response.
        if future := self._replies.get(bytes(message.reply or message.subject.removesuffix(b"-"))):
            _resolve(future, message)

    async def _connect(self) -> None:
        options = self.url.load_options()
        client = _Client(self._handlers)
        lost = asyncio.Event()

        async def on_closed() -> None:
            lost.set()
            if client is self._client:
                self._fail_requests()

        try:
            await client.connect(
                f"{self.url.scheme}://{next(self._servers)}",
                name="tidegate",
                allow_reconnect=False,
                max_reconnect_attempts=1,
                reconnect_time_wait=0,
                connect_timeout=max(1, round(self.timeout)),
                pending_size=0,
                error_cb=self._on_error,
                closed_cb=on_closed,
                **options,
            )
            client.check_transport()
            self._check_server(client)
        except BaseException as error:
            await client.abort()
            if isinstance(error, ConfigError) or not isinstance(error, Exception):
                raise
            if not isinstance(error, errors.NoServersError):  # `_on_error` has seen its cause
                self._reason = _describe_error(error)
            raise self._explain(error) from None
        for subject, sid in self._subjects.items():
            if not self._has_wildcard(subject):
                await client.send_line(f"SUB {subject} {sid}")
        for sid, prefix in enumerate(self._numerous if self._use_wildcards else (), _WILDCARD_SID):
            self._handlers[sid] = self._on_wildcard
            await client.send_line(f"SUB {prefix}* {sid}")
        self._client = client
        self._lost = lost
        self._connected_at = monotonic()
        self._abandoned = False
        self._reason = self.denied = ""
        self.generation += 1

    def _check_server(self, client: Client) -> None:
        version = client.connected_server_version
        if (version.major, version.minor) < _MIN_VERSION:
            raise ConfigError(
                f"NATS at {self.url} is version {version.major}.{version.minor}, which lacks "
                "atomic publishing. Upgrade to 2.12 or later."
            )
        if client.max_payload < _MIN_PAYLOAD:
            raise ConfigError(
                f"NATS at {self.url} has max_payload {client.max_payload}, which is too small. "
                "Set it to 1MB or more."
            )

    def _explain(self, error: Exception) -> Exception:
        problem = f"Cannot connect to NATS at {self.url} ({self._reason})."
        if isinstance(error, ssl.SSLCertVerificationError | errors.SecureConnWantedError):
            return ConfigError(f"{problem} Check the server's TLS settings and tls_ca in the URL.")
        if "authorization" in str(error).lower() or not isinstance(error, OSError | errors.Error):
            return ConfigError(f"{problem} Check the credentials in the URL.")
        if "maximum" in self._reason.lower():
            return BrokerUnavailable(f"{problem} Raise the server's or the account's limit.")
        return BrokerUnavailable(f"{problem} Check the address and that the server is running.")

    async def _on_error(self, error: Exception) -> None:
        if "permissions violation" in str(error):
            if not self.denied:
                _log.error("NATS at %s denied access: %s", self.url, error)
            self.denied = str(error)
        else:
            self._reason = _describe_error(error)

    async def _supervise(self) -> None:
        while True:
            with suppress(BrokerUnavailable):
                while not self._abandoned:
                    await self.ping()
                    if "subscription" in self.denied:  # the server never restores it
                        self.abandon_server()
                    with suppress(TimeoutError):
                        async with asyncio.timeout(_PING_INTERVAL):
                            await self._lost.wait()
            await self._disconnect()
            if "maximum subscriptions" in self._reason and not self._use_wildcards:
                _log.warning("NATS at %s: %s. Using wildcards instead.", self.url, self._reason)
                self._use_wildcards = True
            elif monotonic() < self._connected_at + _RECONNECT_PAUSE:
                await asyncio.sleep(_RECONNECT_PAUSE)
            for attempt in itertools.count():
                try:
                    await self._connect()
                    break
                except (BrokerUnavailable, ConfigError) as error:
                    if attempt == len(self.url.servers):
                        _log.warning("%s Retrying.", error)
                await asyncio.sleep(_RECONNECT_PAUSE * min(attempt, 10))

    async def _disconnect(self) -> None:
        await self._client.abort()
        await self._drop_optional()
        self._fail_requests()

    def _fail_requests(self) -> None:
        self.generation += 1
        if error := self._client.last_error:
            self._reason = _describe_error(error)
        for future in self._replies.values():
            _resolve(future, None)


def _describe_error(error: Exception) -> str:
    """Return a failure's reason without the server's address."""
    if isinstance(error, ssl.SSLError):
        return re.sub(r"'[^']*'", "this host", str(error))
    if isinstance(error, OSError):
        number = error.errno or 0
        return os.strerror(number) if number > 0 else error.strerror or type(error).__name__
    return str(error).removeprefix("nats: ") or type(error).__name__


def _resolve(future: asyncio.Future[Incoming | None], response: Incoming | None) -> None:
    if not future.done():
        future.set_result(response)
