"""The bus of domain events: publishes through transports, and calls handlers."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from datetime import UTC, datetime
from threading import get_ident
from typing import TYPE_CHECKING, Any, Final, Literal, Self, TypeVar, cast

from msgspec.structs import replace

from tidegate.config import Config
from tidegate.errors import (
    BusAlreadyStarted,
    BusNotStarted,
    BusStopped,
    DelayUnsupported,
    ShutdownTimeout,
    TxBackgroundConflict,
)
from tidegate.events.attaching import Attachments
from tidegate.events.background import Background
from tidegate.events.configured import (
    given_config,
    given_routes,
    middlewares_of,
    read_config,
    transports_of,
)
from tidegate.events.delivering import Pipelines
from tidegate.events.dlq_admin import DeadLetterQueue
from tidegate.events.ending import as_one, check_caller, end_all, end_in_order
from tidegate.events.inspector import Inspector
from tidegate.events.preparing import NO_OPTIONS, Options, Preparer, frame_of
from tidegate.events.reporting import Reporter, log_error
from tidegate.events.router import Route, Router
from tidegate.events.sending import NO_TX, Senders, SendResult
from tidegate.events.stream_inspector import StreamInspector
from tidegate.events.subscriptions import HandlerSubscription, wanted
from tidegate.events.threads import DaemonThreads, call_in_loop, running_loop
from tidegate.events.transactions import check_sync_tx, check_tx
from tidegate.events.transports.base import BusContext

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from pathlib import Path
    from types import TracebackType

    from tidegate.config.events import EventsConfig
    from tidegate.events.handlers import Handler
    from tidegate.events.middleware import MetricsRecorder, Middleware
    from tidegate.events.reporting import ErrorSink
    from tidegate.events.retry import Retry
    from tidegate.events.transports.base import Frame, RelayTransport, Transport

__all__ = ["EventBus"]

_HandlerT = TypeVar("_HandlerT", bound="Handler")
_State = Literal["new", "starting", "running", "stopping", "stopped"]

_LOG: Final = logging.getLogger("tidegate.events")
_UNDO_SECONDS: Final = 1.0
"""What a `EventBus.stop` gives a start at least to be undone."""


class EventBus:
    """Publishes typed events through transports, and calls those who subscribed to them.

    Use it as an async context manager, or call `start` and `stop`. All of it belongs to the event
    loop that it was started on, but for `publish_sync`.

    Args:
        routes: which transports events go through; the first that matches counts. They stand in
            place of those of ``config``. Each is a `Route`, or a ``dict`` as in a file.
        transports: your own. There is always one called ``memory``, and one that a route names and
            an installed package has is found among the entry points ``tidegate.transports``.
        middlewares: your own, beside those that ``config`` switches on.
        error_sink: is told of events that were accepted and will not be handled. By default they
            are logged.
        recorder: where metrics go; it switches them on.
        session_factory: creates the SQLAlchemy sessions that the transactional inbox passes to
            handlers as ``tx``. By default they connect to ``events.database.url``.
        config: the rest of the settings; `from_config` reads them from a file or a ``dict``.
        relay: whether this process runs the outbox relay; overrides the configuration.

    Raises:
        InvalidConfig: routes, transports or settings make no sense.
        TransportNotFound: a route names a transport that there is not.
        TypeError: an argument is of another kind.

    Attributes:
        dlq: lists, requeues and purges dead letters.
        inspector: answers questions about routes.
        stream_inspector: lists the streams that transports keep outside of this process.
    """

    def __init__(
        self,
        *,
        routes: Iterable[Route | Mapping[str, Any]] | None = None,
        transports: Iterable[Transport] = (),
        middlewares: Iterable[Middleware] = (),
        error_sink: ErrorSink | None = None,
        recorder: MetricsRecorder | None = None,
        session_factory: Callable[[], Any] | None = None,
        config: EventsConfig | None = None,
        relay: bool | None = None,
    ) -> None:
        self._config = config = given_config(config)
        routes = given_routes(config, routes)
        self._transports = transports_of(config, transports, routes)
        self._relays = [
            cast("RelayTransport", one)
            for one in self._transports.values()
            if one.capabilities.relays
        ]
        if relay is not None:
            for one in self._relays:
                one.runs_relay = relay
        self._router = Router(
            routes,
            config.default_transport,
            {name: one.capabilities for name, one in self._transports.items()},
            {one.name: one.sink for one in self._relays},
        )
        for warning in self._router.warnings:
            _LOG.warning("%s", warning)
        self.inspector = Inspector(self._router)
        self.stream_inspector = StreamInspector(self._transports.values())
        self.dlq = DeadLetterQueue(self._transports)
        self._report = Reporter(log_error if error_sink is None else error_sink)
        self._middlewares = middlewares_of(config, middlewares, recorder)
        self._preparer = Preparer(config.source, self._middlewares)
        ways = self._transports, self._middlewares, config.publish_timeout
        self._senders = Senders(*ways)
        self._background = self._create_background()
        self._patient_senders = Senders(*ways, waiting=lambda: self._background.waiting())  # noqa: PLW0108 - replaced on restart
        self._context = BusContext(
            config=Config(events=config),
            router=self._router,
            transports=self._transports,
            send=Senders(*ways, waiting=contextlib.nullcontext).send_to,
            report=self._report,
        )
        self._channel_resolvers = {}
        for name, transport in self._transports.items():
            if hasattr(transport, "bind"):
                transport.bind(self._context)
            if hasattr(transport, "resolve_channels"):
                self._channel_resolvers[name] = transport.resolve_channels
        self._pipelines = Pipelines(
            config, self._transports, self._middlewares, DaemonThreads(), session_factory
        )
        self._attachments = Attachments(
            self._transports, self._router, self._pipelines, self._report
        )
        self._state: _State = "new"
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread = 0
        self._ended = asyncio.Event()

    @classmethod
    def from_config(
        cls, source: Config | Path | str | Mapping[str, Any] | None = None, **options: Any
    ) -> Self:
        """Make a bus as a configuration says.

        Args:
            source: the path of a ``tidegate.toml``, or what one would have: ``{"events": {...}}``.
                Settings of the environment go before those of a file; ``None``: those alone.
            options: see the class.

        Raises:
            InvalidConfig: it cannot be read, or makes no sense.
            TransportNotFound: a route names a transport that there is not.
        """
        config = read_config(source)
        bus = cls(config=config.events, **options)
        bus._context.config = config
        return bus

    @property
    def transports(self) -> Mapping[str, Transport]:
        """The transports, by name."""
        return self._transports

    @property
    def subscriptions(self) -> tuple[HandlerSubscription, ...]:
        """The active subscriptions."""
        return tuple(self._attachments.subscriptions)

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            await self.stop()
        except Exception as problem:
            if error is None:
                raise
            error.add_note(f"then the bus did not stop in good order: {problem!r}")

    async def start(self) -> None:
        """Start the transports and attach all subscriptions, or neither.

        If this raises or is cancelled, the bus is as it was before, and can be started again.
        A stopped bus can be restarted, also in another event loop, and keeps its subscriptions.

        Raises:
            BusAlreadyStarted: it is already running.
            BusStopped: it is stopping, or was stopped during the start.
            GroupRequired: a subscription needs a group.
        """
        if self._state == "stopped":
            self._background = self._create_background()
            self._ended = asyncio.Event()
        elif self._state != "new":
            raise BusStopped if self._state == "stopping" else BusAlreadyStarted
        self._attachments.begin()
        self._state = "starting"
        self._loop = asyncio.get_running_loop()
        self._thread = get_ident()
        begun: list[Transport] = []
        try:
            await self._begin(begun)
        except BaseException as error:
            for problem in await end_all(begun, 0):
                error.add_note(f"as it was undone: {problem!r}")
            await self._pipelines.close()
            if not self._is_stopping():
                self._attachments.fail(error)
                self._state = "new"
                raise
            self._attachments.fail(BusStopped())
            self._state = "stopped"
            self._ended.set()
            if isinstance(error, Exception):
                raise BusStopped from error
            raise
        self._state = "running"
        self._attachments.open()
        for one in self._relays:
            one.start_relay()

    async def stop(self, timeout: float = 10.0) -> None:  # noqa: ASYNC109 - it ends in good order
        """Take no more events, and handle those that were accepted.

        What handlers publish meanwhile is accepted too, as long as there are others to handle.
        Handlers that still run after ``timeout`` seconds are cancelled. What was accepted and not
        handled by then is reported to the `ErrorSink`, unless a durable transport has it. If this
        is cancelled, that is the deadline. Before `start` and after another `stop` it does nothing;
        a start that is under way is undone.

        Raises:
            RuntimeError: a handler awaits this, which would wait for the handler.
            ShutdownTimeout: handlers were still running; it names them. One that ignores its
                cancellation, or runs in a thread, runs on.
        """
        check_caller(self._transports.values())
        if self._state == "starting":
            await self._stop_start(timeout)
        if self._state == "stopping":
            await self._ended.wait()
        if self._state != "running":
            return
        deadline = asyncio.get_running_loop().time() + timeout
        self._state = "stopping"
        self._attachments.cancel()
        try:
            problems = await end_in_order(self._background, self._transports.values(), deadline)
        finally:
            try:
                await self._pipelines.close()
            finally:
                self._state = "stopped"
                self._ended.set()
        problem = as_one(problems, timeout)
        if problem is not None:
            raise problem

    async def publish(
        self,
        event: Any,
        *,
        tx: Any = NO_TX,
        source: str | None = None,
        occurred_at: datetime | None = None,
        correlation_id: str | None = None,
        headers: Mapping[str, str] | None = None,
        key: str | None = None,
        deliver_at: datetime | None = None,
        id: str | None = None,  # noqa: A002 - as the envelope calls it
        background: bool = False,
    ) -> list[SendResult]:
        """Hand an event to all transports of its route, one after another.

        Says nothing about handlers. Before anything is sent, all of the event is checked.

        Args:
            event: an instance of a class declared with `event`, or a `RawEvent`.
            tx: the transaction to publish in; only transports that can take part get the event.
            source: who publishes it, if not what the configuration says.
            occurred_at: when it happened, with its time zone, if not now.
            correlation_id: what it belongs to, if not what `correlation_id` says.
            headers: what else travels with it.
            key: events of one key are handled in order; by default the declared one.
            deliver_at: not before then.
            id: its id, by default a new one. A repeat with the same id is known as one by an inbox.
            background: check it now, and publish it soon. Errors go to the `ErrorSink`.

        Returns:
            What each transport did. Empty in the background, or if a middleware dropped the event.

        Raises:
            BusNotStarted: the bus was not started yet, or in another event loop.
            BusStopped: it was stopped.
            TxBackgroundConflict: ``tx`` and ``background`` exclude each other.
            TxRequired: ``tx`` is ``None`` or no transaction, or no transport of the route can take
                part in one.
            DelayUnsupported: the route has no outbox.
            InvalidEventClass: the event's class was not declared.
            InvalidEventType: its type is none.
            PayloadTooLarge: its payload or headers are over a limit.
            UnknownPayload: it cannot be written as JSON, or a field has a value that no handler
                could read.
            ValueError: another argument is not allowed.
            Exception: what the first transport raised that refused it; ``results`` has them all.
        """
        loop = self._loop
        if (
            self._state != "running"
            or background
            # To ask which loop runs here would take several times as long.
            or self._thread != get_ident()
            or loop is None
            or not loop.is_running()
        ):
            self._check(tx, background=background)
            self._check_loop()
        options = NO_OPTIONS
        if not (
            source is None
            and occurred_at is None
            and correlation_id is None
            and headers is None
            and key is None
            and id is None
        ):
            options = Options(
                source=source,
                occurred_at=occurred_at,
                correlation_id=correlation_id,
                headers=headers,
                key=key,
                id=id,
            )
        prepared = self._prepare(event, options, tx, deliver_at)
        if prepared is None:
            return []
        frame, names = prepared
        if background:
            await self._background.add(frame)
            return []
        if self._attachments.pending:
            # Who subscribed just now, in this process, gets the event.
            await asyncio.sleep(0)
        elif tx is NO_TX and (results := self._senders.send_now(frame, names)) is not None:
            return results
        return await self._senders.send(frame, names, tx)

    async def publish_batch(
        self,
        events: Iterable[Any],
        *,
        tx: Any = NO_TX,
        source: str | None = None,
        occurred_at: datetime | None = None,
        correlation_id: str | None = None,
        headers: Mapping[str, str] | None = None,
        key: str | None = None,
        deliver_at: datetime | None = None,
        background: bool = False,
    ) -> list[list[SendResult]]:
        """Publish several events, each transport being asked once.

        All of them are checked before the first is sent. No events are always fine, also before
        `start`. For the rest see `publish`.

        Returns:
            For each event what each transport did with it.
        """
        events = list(events)
        if not events:
            return []
        self._check(tx, background=background)
        self._check_loop()
        options = Options(
            source=source,
            occurred_at=occurred_at,
            correlation_id=correlation_id,
            headers=headers,
            key=key,
        )
        prepared = [self._prepare(event, options, tx, deliver_at) for event in events]
        if background:
            for one in prepared:
                if one is not None:
                    await self._background.add(one[0])
            return [[] for _ in prepared]
        if self._attachments.pending:
            await asyncio.sleep(0)
        return await self._senders.send_all(prepared, tx)

    def publish_sync(self, event: Any, *, tx: Any = NO_TX, **options: Any) -> list[SendResult]:
        """Publish from a thread other than that of the bus's event loop, and wait until it is done.

        With ``tx`` that happens in this thread, and the bus need not have been started: a script,
        Flask or Celery never does. Without ``tx`` the bus has to run.

        Args:
            event: see `publish`.
            tx: see `publish`; not one that is awaited, as an ``AsyncSession`` is.
            options: see `publish`.

        Raises:
            RuntimeError: this is the thread of the bus's own event loop; or there is a ``tx``, and
                a transport or a middleware has to wait for something.
            TimeoutError: the event loop did not answer. Unless it says that nothing was done, the
                event may have been published.
            Exception: see `publish`.
        """
        if self._state in ("stopping", "stopped") or tx is NO_TX:
            self._check(tx, background=False)
        # Also between two runs of the event loop: nobody would answer.
        if self._is_here() or (tx is NO_TX and self._thread == get_ident()):
            raise RuntimeError(
                "publish_sync would wait for the event loop that it blocks; await bus.publish()"
            )
        if tx is not NO_TX:
            return self._publish_here(event, tx, **options)
        assert self._loop is not None  # noqa: S101 - it runs
        patience = (len(self._transports) + 1) * self._config.publish_timeout
        return call_in_loop(self._loop, lambda: self.publish(event, **options), patience)

    def subscribe(
        self,
        pattern_or_type: type | str,
        handler: Handler,
        *,
        group: str | None = None,
        concurrency: int = 1,
        retry: Retry | None = None,
        transport: str | None = None,
    ) -> HandlerSubscription:
        """Have a handler called with events, from `start` on, or from now on if that was before.

        Args:
            pattern_or_type: a declared class, a type, or a glob of types such as ``user.*``.
            handler: an ``async def``, or a plain function, which runs in a thread. A parameter
                annotated `Envelope` gets the envelope, the other one the event: an instance of the
                declared class, or decoded JSON.
            group: who shares the events, where the transport has groups. Keep the name.
            concurrency: how many events are handled at once. Those of one key never are.
            retry: what happens to an event that the handler failed on. Without one it is tried
                once in this process, and five times by a transport that delivers at least once.
            transport: which one of the route is to deliver the events, by default the most durable.

        Returns:
            What ends the subscription.

        Raises:
            BusStopped: the bus was stopped.
            GroupRequired: the transport needs a group.
            InvalidConfig: the pattern is malformed.
            InvalidEventClass: the class was not declared.
            InvalidEventType: the type is none.
            NoRouteMatched: the route has no such transport, or all of it only publish.
            SubscribeUnsupported: ``transport`` only publishes.
            TransportNotFound: there is no such ``transport``.
            TypeError: the handler takes something else too.
            ValueError: the concurrency or the group is not allowed.
        """
        if self._state in ("stopping", "stopped"):
            raise BusStopped
        subscription = HandlerSubscription(
            pattern_or_type,
            handler,
            group=group,
            concurrency=concurrency,
            retry=retry,
            transport=transport,
            forget=self._attachments.forget,
        )
        self._pipelines.check(subscription)
        self._attachments.add(subscription)
        if self._state == "running" and self._loop is not None:
            if self._is_here():
                self._attachments.attach_soon(subscription)
            else:
                self._loop.call_soon_threadsafe(self._attachments.attach_soon, subscription)
        return subscription

    def on(
        self,
        pattern_or_type: type | str,
        *,
        group: str | None = None,
        concurrency: int = 1,
        retry: Retry | None = None,
        transport: str | None = None,
    ) -> Callable[[_HandlerT], _HandlerT]:
        """Subscribe the function below; it stays what it is. For the rest see `subscribe`."""
        # At once: without parentheses this is the function, and nobody calls what is returned.
        wanted(pattern_or_type)

        def decorate(handler: _HandlerT) -> _HandlerT:
            self.subscribe(
                pattern_or_type,
                handler,
                group=group,
                concurrency=concurrency,
                retry=retry,
                transport=transport,
            )
            return handler

        return decorate

    def _create_background(self) -> Background:
        return Background(
            self._publish_frame,
            self._report,
            size=self._config.async_queue_size,
            workers=self._config.async_workers,
            patience=self._config.publish_timeout,
        )

    async def _begin(self, begun: list[Transport]) -> None:
        # Without a limit, until `stop` sets one.
        async with asyncio.timeout(None) as self._starting:
            for transport in self._transports.values():
                begun.append(transport)
                await transport.start()
            await self._attachments.start()
        if self._is_stopping():
            raise BusStopped

    async def _stop_start(self, timeout: float) -> None:  # noqa: ASYNC109 - it has to be undone
        patience = max(timeout, _UNDO_SECONDS)
        self._state = "stopping"
        with contextlib.suppress(RuntimeError):  # it failed, and is being undone already
            self._starting.reschedule(0)
        try:
            async with asyncio.timeout(patience):
                await self._ended.wait()
        except TimeoutError:
            raise ShutdownTimeout(timeout, ["the start of a transport"]) from None

    def _is_stopping(self) -> bool:
        return self._state == "stopping"

    def _is_here(self) -> bool:
        """Whether this is the thread of the bus's event loop."""
        return self._loop is not None and running_loop() is self._loop

    def _check(self, tx: Any, *, background: bool) -> None:
        if self._state != "running" and not (
            self._is_stopping() and self._attachments.is_handling()
        ):
            raise BusNotStarted if self._state in ("new", "starting") else BusStopped
        if background and tx is not NO_TX:
            raise TxBackgroundConflict

    def _check_loop(self) -> None:
        if not self._is_here():
            raise BusNotStarted(
                "the bus was started in another event loop, and its handlers run there; use "
                "publish_sync, or test the application with httpx.ASGITransport in the bus's loop"
            )

    def _prepare(
        self, event: Any, options: Options, tx: Any, deliver_at: datetime | None
    ) -> tuple[Frame, tuple[str, ...]] | None:
        """Check all of an event, and find its transports."""
        if tx is not NO_TX:
            check_tx(event, tx)
        envelope = self._preparer.envelope(event, options)
        if envelope is None:
            return None
        names = self._router.for_publish(envelope.type, transactional=tx is not NO_TX)
        if deliver_at is None and not self._channel_resolvers:
            return frame_of(envelope), names
        route = self._router.way(envelope.type)
        if deliver_at is not None:
            if route.relay is None:
                raise DelayUnsupported(envelope.type)
            if getattr(deliver_at, "tzinfo", None) is None:
                raise ValueError(
                    f"deliver_at must be a timezone-aware datetime, not {deliver_at!r:.80}. "
                    "Use datetime.now(UTC) + timedelta(...)."
                )
            deliver_at = deliver_at.astimezone(UTC)
        frame, channels = frame_of(envelope), ()
        for name in route.relayed or names:
            if name in self._channel_resolvers:
                channels = self._channel_resolvers[name](frame, route.channel)
        return replace(frame, channels=channels, deliver_at=deliver_at), names

    def _publish_here(
        self,
        event: Any,
        tx: Any,
        *,
        deliver_at: datetime | None = None,
        background: bool = False,
        **options: Any,
    ) -> list[SendResult]:
        """Publish in a transaction of this thread."""
        if background:
            raise TxBackgroundConflict
        check_sync_tx(event, tx)
        prepared = self._prepare(event, Options(**options), tx, deliver_at)
        return [] if prepared is None else self._senders.send_here(*prepared, tx)

    async def _publish_frame(self, frame: Frame) -> None:
        await self._patient_senders.send(frame, self._router.for_publish(frame.envelope.type))
