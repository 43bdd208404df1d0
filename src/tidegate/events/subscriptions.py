"""Subscriptions: their lifecycle, delivery pipeline and attachment to transports."""

from __future__ import annotations

import asyncio
import logging
from contextvars import Context, ContextVar, copy_context
from typing import TYPE_CHECKING, Any, Final, cast

from msgspec import json
from msgspec.structs import replace

from tidegate.config.events import InboxConfig
from tidegate.errors import (
    BusNotStarted,
    BusStopped,
    GroupRequired,
    InboxRetentionTooShort,
    InvalidConfig,
    InvalidEventClass,
    NoRouteMatched,
    SubscribeUnsupported,
    TidegateError,
    TransportNotFound,
    UnknownPayload,
)
from tidegate.events.consumer import ConsumerTransport
from tidegate.events.correlation import correlation_id
from tidegate.events.declaration import Declaration, declaration_of, declaration_of_type
from tidegate.events.envelope import DLQ_PREFIX, check_group, check_type
from tidegate.events.handlers import (
    bind_arguments,
    build_caller,
    find_event_classes,
    name_of,
    takes_tx,
)
from tidegate.events.middleware.base import Delivery, handle_through, in_order
from tidegate.events.patterns import Pattern, is_pattern
from tidegate.events.retry import Retry
from tidegate.events.transports.base import SubscriptionSpec

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping, Sequence

    from tidegate.config.events import EventsConfig
    from tidegate.events.envelope import Envelope
    from tidegate.events.handlers import Handler
    from tidegate.events.inbox import Inbox
    from tidegate.events.middleware import Middleware
    from tidegate.events.router import Router
    from tidegate.events.threads import DaemonThreads
    from tidegate.events.transports.base import (
        Deliver,
        Frame,
        OnFailure,
        RelayTransport,
        Transport,
        TransportSubscription,
    )

__all__ = [
    "Attachments",
    "HandlerSubscription",
    "Pipelines",
    "decode_event",
    "deliver_to",
    "wanted",
]


_LOG: Final = logging.getLogger("tidegate.events")
_handling: Final[ContextVar[Attachments | None]] = ContextVar("tidegate_handling", default=None)


class HandlerSubscription:
    """A handler's subscription. `EventBus.subscribe` returns it and describes its options.

    Attributes:
        pattern: the type of the events, or a glob of types.
        name: the handler's name.
        active: false after `unsubscribe`.
    """

    def __init__(
        self,
        events: type | str,
        handler: Handler,
        *,
        group: str | None,
        concurrency: int,
        retry: Retry | None,
        transport: str | None = None,
        forget: Callable[[HandlerSubscription], None],
    ) -> None:
        if isinstance(handler, type):
            name = handler.__name__
            raise TypeError(
                f"the handler {name} is a class: pass a function or a callable instance"
            )
        if not isinstance(concurrency, int):
            raise TypeError(f"concurrency must be an integer, not {concurrency!r}")
        if concurrency < 1:
            raise ValueError(f"concurrency must be 1 or more, not {concurrency}")
        if retry is not None and not isinstance(retry, Retry):
            raise TypeError(f"retry must be a Retry, such as Retry(attempts=3), not {retry!r}")
        if group is not None:
            check_group(group)
        self.pattern, self._declaration = wanted(events)
        self.handler = handler
        self._classes = find_event_classes(handler) if self._declaration is None else {}
        self.name = name_of(handler)
        self.group = group
        self.concurrency = concurrency
        self.retry = retry
        self.transport = transport
        self.active = True
        self._forget = forget
        self._attached: list[TransportSubscription] = []
        self._settled = asyncio.Event()
        self._error: BaseException | None = None

    async def ready(self) -> None:
        """Wait until the bus has started and this subscription is attached.

        Raises:
            BusStopped: the bus stopped first.
            Exception: attaching the subscription or starting the bus failed.
        """
        await self._settled.wait()
        if self._error is not None:
            raise self._error

    async def unsubscribe(self) -> None:
        """Stop calling the handler. Idempotent and safe at any time, even inside the handler.

        Running calls continue and are not awaited. Waiting events that exist only in memory are
        reported to the `ErrorSink`.
        """
        self.active = False
        self._forget(self)
        self._settled.set()
        await self.detach()

    def decode(self, frame: Frame) -> Any:
        """Decode the event for the handler, or raise `UnknownPayload`."""
        if self._declaration is not None:
            return self._declaration.decode(frame.body)
        return decode_event(frame, self._classes)

    async def attach(self, subscription: TransportSubscription) -> None:
        """Store a transport's subscription, or end it if already unsubscribed."""
        self._attached.append(subscription)
        if not self.active:
            await self.detach()

    async def detach(self) -> None:
        """Unsubscribe from all transports."""
        while self._attached:
            await self._attached.pop().unsubscribe()

    def settle(self, error: BaseException | None) -> None:
        """Make `ready` return, or raise ``error``."""
        self._error = error
        self._settled.set()

    def unsettle(self) -> None:
        """Make later calls to `ready` wait for the next `settle`."""
        self._attached.clear()  # their transports have stopped
        if self._settled.is_set():
            self._settled = asyncio.Event()  # a restart may use another event loop


def wanted(events: object) -> tuple[str, Declaration | None]:
    """Validate a subscription target. Return its type or pattern, and a class's declaration.

    Raises:
        InvalidConfig: the pattern is malformed.
        InvalidEventClass: the target is neither a declared class nor a string.
        InvalidEventType: the event type is invalid.
    """
    if isinstance(events, type):
        declaration = declaration_of(events)
        return declaration.type, declaration
    if not isinstance(events, str):
        name = getattr(events, "__name__", type(events).__name__)
        problem = "subscribe to a class, a type or a pattern of types, as in @bus.on(UserCreated)"
        raise InvalidEventClass(name, problem)
    if is_pattern(events):
        Pattern(events)
    else:
        check_type(events)
    return events, None


def decode_event(frame: Frame, classes: Mapping[str, Declaration] | None = None) -> Any:
    """Decode a payload into the class declared for its type, or into plain JSON values.

    Several modules may declare the same type. ``classes`` takes precedence, then the publisher's
    class if known.

    Raises:
        UnknownPayload: the JSON is invalid or does not match the class.
    """
    event_type = frame.envelope.type
    plain = event_type.removeprefix(DLQ_PREFIX)
    declaration = classes.get(plain) if classes else None
    if declaration is None:
        declaration = declaration_of_type(plain, frame.envelope.payload)
    if declaration is not None:
        try:
            return declaration.decode(frame.body)
        except UnknownPayload:
            if plain == event_type:
                raise
            # The mismatch may be why it was dead-lettered.
    try:
        return json.decode(frame.body)
    except (ValueError, RecursionError) as error:
        raise UnknownPayload(event_type, f"it is not valid JSON: {error}") from error


class Pipelines:
    """Builds the `Deliver` function of each subscription, and owns the inbox that they share."""

    def __init__(
        self,
        config: EventsConfig,
        transports: Mapping[str, Transport],
        middlewares: Sequence[Middleware],
        threads: DaemonThreads,
        session_factory: Callable[[], Any] | None,
    ) -> None:
        enabled = config.middleware.inbox and config.inbox.mode != "off"
        if enabled and session_factory is not None and config.database.url is None:
            raise InvalidConfig(
                "session_factory is for the transactional inbox, which needs a database. "
                "Set url in [events.database]."
            )
        self._lacks_database = enabled and config.database.url is None
        if self._lacks_database and config.inbox != InboxConfig():
            self._warn_of_duplicates()
        self._url = config.database.url if enabled else None
        self._config = config
        self._transports = transports
        self._relays = [
            cast("RelayTransport", one) for one in transports.values() if one.capabilities.relays
        ]
        self._middlewares = middlewares
        self._threads = threads
        self._session_factory = session_factory
        self._inbox: Inbox | None = None

    def check(self, subscription: HandlerSubscription) -> None:
        """Raise `TypeError` or `InvalidConfig` if the handler's parameters cannot be supplied."""
        bind_arguments(subscription.handler, with_tx=self._is_transactional(subscription))

    async def build(self, subscription: HandlerSubscription, name: str) -> Deliver:
        """Return the function that the transport ``name`` calls with each frame."""
        transport, group, url = self._transports[name], subscription.group, self._url
        middlewares, call = self._middlewares, None
        if url and group and self._is_transactional(subscription):
            inbox = await self._open_inbox(url, subscription, transport)
            call = await inbox.transactional.wrap(subscription.handler, group)
        elif url and group and transport.capabilities.at_least_once:
            try:
                inbox = await self._open_inbox(url, subscription, transport)
                middlewares = in_order([*middlewares, inbox.lease(group)])
            except TidegateError as error:
                if self._relays or isinstance(transport, ConsumerTransport):
                    raise
                # Custom transports predate the inbox, so their database may not be set up for it.
                _LOG.warning("Handler %s runs without an inbox: %s", subscription.name, error)
        elif self._lacks_database and isinstance(transport, ConsumerTransport):
            self._warn_of_duplicates()
        return deliver_to(subscription, name, middlewares, self._threads, call)

    async def close(self) -> None:
        """Stop the inbox. The next `build` starts a new one."""
        inbox, self._inbox = self._inbox, None
        if inbox is not None:
            await inbox.stop()

    def _warn_of_duplicates(self) -> None:
        self._lacks_database = False  # warn once
        _LOG.warning(
            "The inbox is off because there is no database, so handlers can receive duplicates. "
            'Set url in [events.database], or mode = "off" in [events.inbox].'
        )

    def _is_transactional(self, subscription: HandlerSubscription) -> bool:
        possible = self._url and subscription.group and self._config.inbox.mode == "transactional"
        return bool(possible) and takes_tx(subscription.handler)

    async def _open_inbox(
        self, url: str, subscription: HandlerSubscription, transport: Transport
    ) -> Inbox:
        from tidegate.events.inbox import Inbox  # noqa: PLC0415 - needs an extra

        retry = subscription.retry or Retry()
        needed = retry.longest() + max((one.retry_window for one in self._relays), default=0)
        if isinstance(transport, ConsumerTransport):
            needed += (retry.attempts or 1) * transport.attempt_timeout
        if self._config.inbox.retention <= needed:
            raise InboxRetentionTooShort(self._config.inbox.retention, needed)
        inbox = self._inbox or Inbox(url, self._config, self._session_factory, self._threads)
        self._inbox = inbox
        await inbox.start()
        return inbox


def deliver_to(
    subscription: HandlerSubscription,
    transport: str,
    middlewares: Sequence[Middleware],
    threads: DaemonThreads,
    call: Callable[[Envelope], Awaitable[None]] | None = None,
) -> Deliver:
    """Build the callback that decodes a frame and runs the middleware and the handler.

    ``middlewares`` is ordered outermost first. Synchronous handlers run in ``threads``. ``call``
    replaces the direct handler call.
    """
    call = call or build_caller(subscription.handler, threads)
    decode, name, group = subscription.decode, subscription.name, subscription.group

    handle = handle_through(middlewares, lambda delivery: call(delivery.envelope))

    async def deliver(frame: Frame, attempt: int = 1) -> None:
        came = frame.envelope
        # Each handler gets a private copy, which it may mutate.
        envelope = replace(came, headers=came.headers.copy(), payload=decode(frame))
        delivery = Delivery(
            envelope=envelope,
            handler=name,
            group=group,
            transport=transport,
            attempt=attempt,
            receipt=frame.receipt,
        )
        if correlation_id.get() == came.correlation_id:
            await handle(delivery)
            return
        token = correlation_id.set(came.correlation_id)
        try:
            await handle(delivery)
        finally:
            correlation_id.reset(token)

    return deliver


class Attachments:
    """Attaches a bus's subscriptions to the transports that deliver their events.

    ``gave_up`` is called for events that will not be handled.

    Attributes:
        pending: the tasks that are still attaching subscriptions.
    """

    def __init__(
        self,
        transports: Mapping[str, Transport],
        router: Router,
        pipelines: Pipelines,
        gave_up: OnFailure,
    ) -> None:
        self.pending: set[asyncio.Task[None]] = set()
        self._transports = transports
        self._router = router
        self._pipelines = pipelines
        self._gave_up = gave_up
        self.subscriptions: list[HandlerSubscription] = []
        self._started = asyncio.Event()
        self._stopped = False
        # Handlers inherit the context in which the bus started, not that of a request that
        # subscribed them.
        self._context = Context()

    def add(self, subscription: HandlerSubscription) -> None:
        """Register a subscription for `start` to attach.

        Raises:
            GroupRequired: a transport needs a group.
            NoRouteMatched: the route lacks the requested transport or is publish-only.
            SubscribeUnsupported: the requested transport is publish-only.
            TransportNotFound: a transport name is unknown.
        """
        for name in self._names(subscription):
            if subscription.group is None and self._transports[name].capabilities.at_least_once:
                raise GroupRequired(subscription.pattern, name)
        self.subscriptions.append(subscription)

    def forget(self, subscription: HandlerSubscription) -> None:
        """Remove a subscription that has ended."""
        if subscription in self.subscriptions:
            self.subscriptions.remove(subscription)

    async def start(self) -> None:
        """Attach all subscriptions in order. On an error, detach them again and raise.

        Handlers run only after `open`. The caller must follow up with `open` or `fail`.
        """
        self._context = copy_context()
        done: list[HandlerSubscription] = []
        try:
            # Subscriptions may be added or removed during the awaits.
            while todo := [one for one in self.subscriptions if one not in done]:
                done.append(todo[0])
                await self._attach(todo[0])
        except BaseException:
            for subscription in done:
                await subscription.detach()
            raise

    def open(self) -> None:
        """Start delivering events to handlers."""
        self._started.set()
        for subscription in self.subscriptions:
            subscription.settle(None)

    def begin(self) -> None:
        """Reset the state left by the previous start."""
        self._stopped = False
        self._started = asyncio.Event()
        for subscription in self.subscriptions:
            subscription.unsettle()

    def fail(self, error: BaseException) -> None:
        """Raise the startup error in callers of `HandlerSubscription.ready`."""
        for subscription in self.subscriptions:
            subscription.settle(error if isinstance(error, Exception) else BusNotStarted())

    def attach_soon(self, subscription: HandlerSubscription) -> None:
        """Attach a subscription to running transports, in a task."""
        if self._stopped:  # the bus stopped after another thread scheduled this
            subscription.settle(BusStopped())
            return

        def settle(task: asyncio.Task[None]) -> None:
            self.pending.discard(task)
            # The task may have been cancelled before it started.
            error = BusStopped() if task.cancelled() else task.exception()
            subscription.settle(error)
            if error is not None and not task.cancelled():
                _LOG.error("%s could not be subscribed", subscription.name, exc_info=error)

        loop, context = asyncio.get_running_loop(), self._context.copy()
        task = loop.create_task(self._attach(subscription), context=context)
        self.pending.add(task)
        task.add_done_callback(settle)

    def cancel(self) -> None:
        """Stop attaching subscriptions because the bus is stopping."""
        self._stopped = True
        for task in self.pending:
            task.cancel()

    def is_handling(self) -> bool:
        """Return whether the caller is a handler of this bus, or a task that one started."""
        return _handling.get() is self

    async def _attach(self, subscription: HandlerSubscription) -> None:
        # Delivery tasks inherit this context.
        token = _handling.set(self)
        try:
            for name in self._names(subscription):
                spec = SubscriptionSpec(
                    pattern=subscription.pattern,
                    gave_up=self._gave_up,
                    name=subscription.name,
                    group=subscription.group,
                    concurrency=subscription.concurrency,
                    retry=subscription.retry,
                )
                deliver = await self._deliver_to(subscription, name)
                await subscription.attach(await self._transports[name].subscribe(spec, deliver))
        except BaseException:
            await subscription.detach()
            raise
        finally:
            _handling.reset(token)

    def _names(self, subscription: HandlerSubscription) -> tuple[str, ...]:
        """Return the names of the transports that deliver a subscription's events."""
        asked, pattern = subscription.transport, subscription.pattern
        if asked is None:
            return self._router.for_subscribe(pattern)
        if asked not in self._transports:
            raise TransportNotFound(asked, sorted(self._transports))
        if self._transports[asked].capabilities.publish_only:
            raise SubscribeUnsupported(asked)
        if not is_pattern(pattern):
            way = self._router.way(pattern)
            if asked not in (way.relayed or way.publish):
                raise NoRouteMatched(pattern, f"its events do not go through {asked}")
        return (asked,)

    async def _deliver_to(self, subscription: HandlerSubscription, transport: str) -> Deliver:
        """Build the callback through which a transport delivers to a handler."""
        deliver = await self._pipelines.build(subscription, transport)
        # Only durable transports can deliver before the first publish.
        early = not self._started.is_set() and self._transports[transport].capabilities.durable
        several = subscription.transport is None and is_pattern(subscription.pattern)
        if not early and not several:
            return deliver

        async def deliver_own(frame: Frame, attempt: int = 1) -> None:
            await self._started.wait()
            if several:
                # A publisher with other routes may have used a transport that this route lacks.
                way = self._router.way(frame.envelope.type)
                if way.subscribe != transport and transport in (way.relayed or way.publish):
                    return  # a copy: the route's most durable transport delivers this event
            await deliver(frame, attempt)

        return deliver_own
