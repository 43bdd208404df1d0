"""The subscriptions of a bus, and how they come to their transports."""

from __future__ import annotations

import asyncio
import logging
from contextvars import Context, ContextVar, copy_context
from typing import TYPE_CHECKING, Final

from tidegate.errors import (
    BusNotStarted,
    BusStopped,
    GroupRequired,
    NoRouteMatched,
    SubscribeUnsupported,
    TransportNotFound,
)
from tidegate.events.patterns import is_pattern
from tidegate.events.transports.base import SubscriptionSpec

if TYPE_CHECKING:
    from collections.abc import Mapping

    from tidegate.events.delivering import Pipelines
    from tidegate.events.router import Router
    from tidegate.events.subscriptions import HandlerSubscription
    from tidegate.events.transports.base import Deliver, Frame, GaveUp, Transport

__all__ = ["Attachments"]

_LOG: Final = logging.getLogger("tidegate.events")
_handling: Final[ContextVar[Attachments | None]] = ContextVar("tidegate_handling", default=None)


class Attachments:
    """Attaches handlers to the transports that deliver what they want.

    Attributes:
        pending: whether some are on their way to their transports.

    Args:
        transports: by name.
        router: says which of them that are.
        pipelines: builds what the transports call.
        gave_up: is told of events that will not be handled.
    """

    def __init__(
        self,
        transports: Mapping[str, Transport],
        router: Router,
        pipelines: Pipelines,
        gave_up: GaveUp,
    ) -> None:
        self.pending: set[asyncio.Task[None]] = set()
        self._transports = transports
        self._router = router
        self._pipelines = pipelines
        self._gave_up = gave_up
        self.subscriptions: list[HandlerSubscription] = []
        self._started = asyncio.Event()
        self._stopped = False
        # Where the bus was started: a handler's calls have the variables of that, and not those of
        # a request in which it was subscribed.
        self._context = Context()

    def add(self, subscription: HandlerSubscription) -> None:
        """Take a subscription, to be attached by `start`.

        Raises:
            GroupRequired: a transport needs a group.
            NoRouteMatched: its events cannot be subscribed to, or not where it asks for.
            SubscribeUnsupported: the transport that it asks for only publishes.
            TransportNotFound: there is none of that name.
        """
        for name in self._names(subscription):
            if subscription.group is None and self._transports[name].capabilities.at_least_once:
                raise GroupRequired(subscription.pattern, name)
        self.subscriptions.append(subscription)

    def forget(self, subscription: HandlerSubscription) -> None:
        """Let go of a subscription that has ended."""
        if subscription in self.subscriptions:
            self.subscriptions.remove(subscription)

    async def start(self) -> None:
        """Attach all, in the order in which they came; or none, and raise what went wrong.

        Their handlers are called after `open` only; if that never comes, `fail` is to be called.
        """
        self._context = copy_context()
        done: list[HandlerSubscription] = []
        try:
            # There may come more meanwhile, and others may go.
            while todo := [one for one in self.subscriptions if one not in done]:
                done.append(todo[0])
                await self._attach(todo[0])
        except BaseException:
            for subscription in done:
                await subscription.detach()
            raise

    def open(self) -> None:
        """Let events through."""
        self._started.set()
        for subscription in self.subscriptions:
            subscription.settle(None)

    def begin(self) -> None:
        """A start begins: what went wrong with the one before does not matter any more."""
        self._stopped = False
        self._started = asyncio.Event()
        for subscription in self.subscriptions:
            subscription.unsettle()

    def fail(self, error: BaseException) -> None:
        """Tell those who wait for `HandlerSubscription.ready` that the start has failed."""
        for subscription in self.subscriptions:
            subscription.settle(error if isinstance(error, Exception) else BusNotStarted())

    def attach_soon(self, subscription: HandlerSubscription) -> None:
        """Attach one to transports that run, in a task."""
        if self._stopped:  # since a thread asked for it
            subscription.settle(BusStopped())
            return

        def settle(task: asyncio.Task[None]) -> None:
            self.pending.discard(task)
            # Perhaps before it began.
            error = BusStopped() if task.cancelled() else task.exception()
            subscription.settle(error)
            if error is not None and not task.cancelled():
                _LOG.error("%s could not be subscribed", subscription.name, exc_info=error)

        loop, context = asyncio.get_running_loop(), self._context.copy()
        task = loop.create_task(self._attach(subscription), context=context)
        self.pending.add(task)
        task.add_done_callback(settle)

    def cancel(self) -> None:
        """Attach nothing more: the bus stops."""
        self._stopped = True
        for task in self.pending:
            task.cancel()

    def is_handling(self) -> bool:
        """Whether a handler of these runs here, or something that one began."""
        return _handling.get() is self

    async def _attach(self, subscription: HandlerSubscription) -> None:
        # What calls the handler begins here, in this context.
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
        """The transports that deliver what a subscription wants."""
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
        """What a transport calls with each event for a handler."""
        deliver = await self._pipelines.build(subscription, transport)
        # Others deliver nothing before there was a publish.
        early = not self._started.is_set() and self._transports[transport].capabilities.durable
        several = subscription.transport is None and is_pattern(subscription.pattern)
        if not early and not several:
            return deliver

        async def deliver_own(frame: Frame, attempt: int = 1) -> None:
            await self._started.wait()
            if not several or self._router.way(frame.envelope.type).subscribe == transport:
                await deliver(frame, attempt)
            # Else it comes by another transport too.

        return deliver_own
