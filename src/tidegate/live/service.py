"""`LiveService`: a bus, an outbox and a gateway on one database."""

from __future__ import annotations

import asyncio
import base64
import contextvars
import difflib
import hashlib
import inspect
import logging
from contextlib import asynccontextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from tidegate.backends.sql.database import DIALECTS, IN_MEMORY, Database
from tidegate.backends.sql.drivers import parse_url
from tidegate.backends.sql.missing_tables import TablesMissing
from tidegate.capture import misses
from tidegate.capture.channels import encode_channel
from tidegate.config.live import OUTBOX_SETTINGS, read_outbox_config
from tidegate.errors import (
    BrokerUnavailable,
    BusNotStarted,
    ConfigError,
    MissingExtra,
    TidegateError,
)
from tidegate.events.bus import EventBus
from tidegate.events.envelope import MAX_BODY_BYTES
from tidegate.events.transports.live import LiveTransport
from tidegate.events.transports.outbox import OutboxTransport
from tidegate.gateway import Gateway, Grant
from tidegate.gateway.brokers.postgres import PostgresBroker
from tidegate.gateway.cursor import MAX_SLOTS
from tidegate.gateway.hosted import HostedGateway
from tidegate.gateway.limits import StreamLimits
from tidegate.live.outbox import MIGRATION_ADVICE
from tidegate.live.shares import ShareSlot, StreamShares
from tidegate.namespace import Namespace
from tidegate.stream import EventStream, refuse
from tidegate.stream.opening import OpeningDenied, OpeningRefused
from tidegate.stream.responses import deny
from tidegate.web import build_client_routes

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable, Mapping

    from sqlalchemy import Connection
    from starlette.requests import Request
    from starlette.responses import Response

    from tidegate.events.router import Route
    from tidegate.events.transports.base import Transport
    from tidegate.gateway.brokers.base import Broker
    from tidegate.runs import Runs


MAX_AGE: Final = 300.0
"""The default seconds until a stream reconnects, and so is authorized again."""

NO_CACHE_HEADERS: Final = {"Vary": "*", "CDN-Cache-Control": "no-store", "X-Accel-Expires": "0"}
"""These keep a user's events out of shared caches, even if middleware replaces ``Cache-Control``.
The last two are for CDNs that ignore ``Vary``, and for nginx once middleware has extended it."""

_LOG: Final = logging.getLogger("tidegate.live")
_RETRY_SECONDS: Final = 2.0
_MIN_CONNECTIONS: Final = 3  # one listens, one relays, and one does the rest
_USUAL_CONNECTIONS: Final = 4
_IDLE_NAMESPACE: Final = "tidegate-idle"
_IDLE_CHANNELS: Final = (f"{_IDLE_NAMESPACE}:0",)
_ROUTE: Final = {"pattern": "*", "transports": ["outbox", "live"]}

serve_client: Final[Callable[[Request], Response]] = build_client_routes()[0].endpoint
"""A blocking Starlette endpoint that returns the browser client."""


class _UnknownOption(ConfigError, TypeError):
    """Also a `TypeError`, like any unexpected keyword argument."""


class LiveService:
    """Relays a database's outbox to a gateway in this process. Creating it does no I/O.

    Args:
        url: the database URL, with any driver or none.
        broker: by default the database itself on PostgreSQL, a file beside it on SQLite, and
            otherwise ``memory:``.
        schema: the PostgreSQL schema of Tidegate's tables.
        max_age: seconds until a stream reconnects.
        max_connections: per database server; at least 3. By default 4, one more for each further
            target of ``routes``, and another if one of those runs handlers in this process.
        routes: bus routes. Events that match none go through the outbox to the gateway.
        transports: the additional transports that ``routes`` name.
        runs: the options of `runs`.
        options: the outbox's settings, such as ``completed_ttl``, and arguments of `Gateway`.
            Without ``authorize`` or ``access``, the gateway's own routes deny every request.

    Raises:
        ConfigError: an option is unknown, or a setting of the outbox or the runs is invalid.
    """

    migration_advice = MIGRATION_ADVICE

    def __init__(
        self,
        url: str,
        *,
        broker: str | Broker | None = None,
        schema: str | None = None,
        max_age: float = MAX_AGE,
        max_connections: int | None = None,
        routes: Iterable[Route | Mapping[str, Any]] = (),
        transports: Iterable[Transport] = (),
        runs: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> None:
        self.outbox_settings = _take_outbox_settings(options)
        self._max_connections = _check_max_connections(max_connections)
        defaults: dict[str, Any] = {
            "max_age": max_age,
            "retry_ms": 1000,
            "drain_seconds": 0.0,
            "limits": StreamLimits(per_address=None),  # behind a proxy, all clients share one
            "max_event_bytes": MAX_BODY_BYTES + 1024,  # whatever the outbox accepts
            "open_to_all": True,  # the application names the channels, and clients cannot
            "authorize": None if "access" in options else _deny,
        }
        options = defaults | options
        chosen = broker or _choose_broker(url, schema)
        self.gateway = _create_gateway(
            chosen, start_host=self.start, host_readings=misses.read_metrics, **options
        )
        self.gateway.namespaces.reserve(_IDLE_NAMESPACE, Namespace())
        self._shares = StreamShares()
        self._url, self._schema = url, schema
        self._routes, self._transports = [*routes, _ROUTE], [*transports]
        self._task: asyncio.Task[None] | None = None
        self._problem = ""
        self._in_lifespan = False
        if runs:
            self.runs = self._create_runs(runs)  # now, to report a wrong option at import
        self.check_database: Callable[[Connection], None] | None = None
        """Runs at each start, and may log what it finds in the schema."""

    @cached_property
    def bus(self) -> EventBus:
        """The bus. Raises `InvalidConfig` for an in-memory database, which no relay can read."""
        own = self._outbox, LiveTransport(self.gateway)
        bus = EventBus(routes=self._routes, transports=[*own, *self._transports])
        # Keys must outlast the retries, and no option sets them for the default namespaces.
        self.gateway.namespaces.extend_default_keys(self._outbox.retry_window + 60)
        limit = self._choose_connection_limit(bus)
        self._outbox.limit_connections(limit)
        if isinstance(broker := self.gateway.node.broker, PostgresBroker):
            broker.limit_connections(limit)
        return bus

    def _choose_connection_limit(self, bus: EventBus) -> int:
        targets = {name for route in bus.inspector.routes for name in route.relayed} - {"live"}
        return self._max_connections or _USUAL_CONNECTIONS + len(targets) + ("memory" in targets)

    @cached_property
    def _outbox(self) -> OutboxTransport:
        return OutboxTransport(self._url, schema=self._schema, **self.outbox_settings)

    @cached_property
    def runs(self) -> Runs:
        """The gateway's runs. They start on first use, and `stop` waits for them."""
        return self._create_runs({})

    async def start(self) -> None:
        """Start the gateway and the relay in this event loop, unless they are running.

        They run until `stop`, or until the loop cancels its tasks.

        Raises:
            TidegateError: the database or the broker is unusable. The call can be repeated.
        """
        loop = asyncio.get_running_loop()
        if (task := self._find_task()) is None:
            self._started: asyncio.Future[None] = loop.create_future()
            self._stopping = asyncio.Event()
            # The task outlives the request that may have started it.
            task = loop.create_task(
                self._run(), name="tidegate live", context=contextvars.Context()
            )
            task.add_done_callback(self._report)
            self._task = task
        elif task.get_loop() is not loop:
            raise BusNotStarted("live updates run in another event loop; use one client at a time")
        if not self._started.done():
            await asyncio.wait([task, self._started], return_when=asyncio.FIRST_COMPLETED)
        if task.done():
            task.result()

    async def stop(self) -> None:
        """Wait for the runs, close all streams and stop, if running in this event loop."""
        if (task := self._find_task()) and task.get_loop() is asyncio.get_running_loop():
            self._stopping.set()
            if not self._started.done():
                task.cancel()
            await asyncio.wait([task])

    async def flush(self) -> None:
        """Instead of `start`: relay the rows that are due, delete expired ones, and stop.

        The caller sets the timeout. Raises as `start` does.
        """
        bus = self.bus
        async with self.gateway, bus:
            if self.gateway.node.standby is not None:
                return  # a running server process has the outbox, and wakes every hour
            async with self.gateway.subscribe(*_IDLE_CHANNELS):  # keeps this process awake
                await self._flush_outboxes()
                if isinstance(broker := self.gateway.node.broker, PostgresBroker):
                    await broker.sweep()

    async def _flush_outboxes(self) -> None:
        await self._outbox.flush_backlog()

    @asynccontextmanager
    async def lifespan(self) -> AsyncIterator[None]:
        """Run during the block. A failed start is logged and retried, so the application runs.

        Raises:
            MissingExtra: a driver is not installed.
        """
        task = self._find_task()
        if self._in_lifespan or (task and task.get_loop() is not asyncio.get_running_loop()):
            yield
            return
        self._in_lifespan, retrying = True, None
        try:
            try:
                await self.start()
            except MissingExtra:
                raise
            except TidegateError:
                retrying = asyncio.create_task(self._retry(), name="tidegate live start")
            yield
        finally:
            self._in_lifespan = False
            if retrying is not None:
                retrying.cancel()
                await asyncio.wait([retrying])
            await self.stop()

    async def stream(
        self,
        request: Request,
        channels: Iterable[str] | Grant,
        *,
        user: str | None = None,
        **options: Any,
    ) -> Response:
        """Return a stream of authorized channels, or a temporary refusal. Starts if necessary.

        Args:
            request: supplies the cursor. Channels in its query are ignored.
            channels: names before `encode_channel`, or a result of `to_grant`, which replaces
                ``user``. With none, the stream is open but idle.
            user: identifies the stream for the gateway's limits, listings and ``disconnect``.
            options: passed to `EventStream`, such as ``headers`` and ``expires``.

        Raises:
            InvalidChannelName: a name is invalid.
        """
        grant = (
            channels if isinstance(channels, Grant) else Grant(user=user, subscribe=(*channels,))
        )
        try:
            names = self.encode_channels(grant.subscribe)
        except OpeningDenied as denied:
            return deny(request.scope, denied.status, denied.code, denied.error)
        try:
            await self.start()
        except TidegateError:
            problem = "live updates could not start; see the server's log"
            return refuse(request.scope, "broker_unavailable", problem)
        try:
            await self.gateway.node.wake()  # reloads the revocations
        except BrokerUnavailable:
            return refuse(request.scope, "broker_unavailable", "the broker is unavailable")
        if (standby := self.gateway.node.standby) is not None:
            return refuse(request.scope, "broker_unavailable", standby)
        place = self.gateway.place_of(request, grant, () if names == _IDLE_CHANNELS else names)
        holder = hash(frozenset(names)) if grant.user is None else grant.user
        try:
            self._shares.check(holder)
        except OpeningRefused as refused:
            return self._refuse_and_close(request, refused)
        source = self.gateway.subscribe(*names, tags=grant.tags)
        source.place = place
        headers = {
            **NO_CACHE_HEADERS,
            "Content-Encoding": "identity",  # compression middleware would hold events back
            "Tidegate-Login": _hash_login(request, grant.user),
            **(options.get("headers") or {}),
        }
        defaults = self.gateway.stream_options.to_arguments() | {"expires": grant.expires}
        options = defaults | options | {"headers": headers}
        return EventStream(source, request, place=ShareSlot(self._shares, holder, place), **options)

    def encode_channels(self, channels: Iterable[str]) -> tuple[str, ...]:
        """Return the gateway's names for a stream's channels. For none, return one without events.

        Raises:
            InvalidChannelName: a name is invalid.
            OpeningDenied: there are more than a cursor can hold.
        """
        names = tuple(dict.fromkeys(map(encode_channel, channels)))
        if len(names) > MAX_SLOTS:
            problem = (
                f"The stream has {len(names)} channels, and the limit is {MAX_SLOTS}. Publish to "
                "fewer, wider channels, such as one per user or team."
            )
            _LOG.warning("%s", problem)
            raise OpeningDenied(400, "bad_request", problem)
        return names or _IDLE_CHANNELS

    def _refuse_and_close(self, request: Request, refused: OpeningRefused) -> Response:
        """Refuse a stream and free its socket, which would otherwise use up the remaining ones."""
        form = self.gateway.stream_options.refusal
        response = refuse(request.scope, refused.kind, refused.error, form=form)
        if request.scope.get("http_version") == "1.1":  # HTTP/2 and WSGI forbid the header
            response.headers["Connection"] = "close"
        return response

    def _create_runs(self, options: Mapping[str, Any]) -> Runs:
        from tidegate.runs import Runs  # noqa: PLC0415 - most applications have none

        try:
            return Runs(self.gateway, **{"release_dependencies": True, **options})
        except (TypeError, ValueError) as error:
            raise ConfigError(f"The options of the runs are invalid: {error}.") from None

    def _find_task(self) -> asyncio.Task[None] | None:
        task = self._task
        return None if task is None or task.done() or task.get_loop().is_closed() else task

    async def _run(self) -> None:
        bus = self.bus
        async with self.gateway, bus:
            self._problem = ""
            await self._check()
            self.gateway.run_closers = set()
            self._started.set_result(None)
            try:
                await self._stopping.wait()
            finally:
                # While the relay still runs, because saving an answer may publish events.
                await self.gateway.close_runs()

    async def _check(self) -> None:
        if self.check_database is not None:
            try:
                await self._outbox.run_sync(self.check_database)
            except ConfigError:
                raise
            except TidegateError as error:  # live updates work without it
                _LOG.warning("The watched models could not be checked: %s", error)

    async def _retry(self) -> None:
        while True:
            await asyncio.sleep(_RETRY_SECONDS)
            with suppress(Exception):  # `_report` logs it
                return await self.start()

    def _report(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) and str(error) != self._problem:
            self._problem = str(error)
            trace = None if isinstance(error, TidegateError) else error
            problem = self._problem
            if isinstance(error, TablesMissing):
                problem = f"{error.problem} {self.migration_advice}"
            _LOG.error("Live updates are not running: %s", problem, exc_info=trace)


def _take_outbox_settings(options: dict[str, Any]) -> dict[str, Any]:
    """Remove the outbox's settings from ``options``, and check them and the remaining names."""
    known = {*OUTBOX_SETTINGS, *inspect.signature(Gateway).parameters, "runs", "max_connections"}
    for name in sorted(options.keys() - known):
        similar = difflib.get_close_matches(str(name).lower(), known, 1)
        advice = f"Did you mean {similar[0]}? " if similar else ""
        raise _UnknownOption(
            f"The option {name!r:.80} is unknown. {advice}Use an argument of Gateway, or one of "
            f"the outbox's settings: {', '.join(sorted(OUTBOX_SETTINGS))}."
        )
    read_outbox_config(options)
    return {name: options.pop(name) for name in OUTBOX_SETTINGS & options.keys()}


def _check_max_connections(limit: object) -> int | None:
    if limit is None or (isinstance(limit, int) and limit >= _MIN_CONNECTIONS):
        return limit
    raise ConfigError(
        f"max_connections is {limit!r:.80}. Use an integer of at least {_MIN_CONNECTIONS}: one "
        "connection listens, one relays, and one serves streams."
    )


def _hash_login(request: Request, user: str | None) -> str:
    """Hash the credentials that scripts cannot read, so that `follow` notices a new login."""
    login = request.headers.getlist("cookie") if user is None else [user]
    scheme, _, credentials = request.headers.get("authorization", "").partition(" ")
    if scheme.lower() == "basic":
        with suppress(ValueError):
            # Without the password, which could be guessed from the hash.
            login.append(repr(base64.b64decode(credentials).partition(b":")[0]))
    return hashlib.sha256(repr(login).encode()).hexdigest()[:16]


def _create_gateway(broker: str | Broker | Path, **options: Any) -> HostedGateway:
    if not isinstance(broker, Path):
        return HostedGateway(broker, **options)
    from tidegate.live.history_file import HistoryFileGateway  # noqa: PLC0415 - needs sqlite3

    return HistoryFileGateway(broker, **options)


def _choose_broker(url: str, schema: str | None) -> str | Path:
    """Return a broker's URL, or the SQLite database beside which the history is kept."""
    parsed = parse_url(url)
    if parsed.get_backend_name() == "sqlite":
        name = Database(url, allow_memory=True).name
        return "memory:" if name == IN_MEMORY else Path(name)
    if DIALECTS.get(parsed.get_backend_name()) != "postgresql":
        return "memory:"
    if schema is not None:
        parsed = parsed.update_query_dict({"schema": schema})
    return parsed.render_as_string(hide_password=False)


async def _deny(*_: object) -> None:
    return None
