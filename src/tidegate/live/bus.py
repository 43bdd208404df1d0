"""`LiveBus`: the bus of a `LiveService`, which refuses what would never be delivered."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Protocol

from tidegate.errors import InvalidConfig
from tidegate.events.bus import EventBus
from tidegate.events.model.declaration import RawEvent, declaration_of
from tidegate.events.publish.publisher import NO_TX
from tidegate.live.outbox import MIGRATION_ADVICE

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence
    from datetime import datetime

    from tidegate.capture.models import ModelEvents
    from tidegate.capture.sqlalchemy import graph
    from tidegate.config.events import DatabaseConfig, InboxConfig
    from tidegate.events.consume.handler_subscription import HandlerSubscription
    from tidegate.events.model.declaration import Declaration
    from tidegate.events.publish.publisher import Options, SendResult
    from tidegate.events.transports.base import Frame


class _Start(Protocol):
    async def wait(self) -> None: ...

    def wait_sync(self) -> None: ...


class Starter(Protocol):
    """What the bus needs of a `HandlerStarter`."""

    @property
    def is_responsible(self) -> bool:
        """Whether a request has started the service, or has left it stopped for a test."""

    def start_for_publish(self, *, has_tx: bool) -> _Start | None:
        """Start if the caller is a request."""


class LiveBus(EventBus):
    """An `EventBus` that its service starts and stops.

    Args:
        database: has the inbox, for the handlers with ``deduplicate=True``.
        inbox: the settings of that inbox.
        watches: the watched models, including those that are added later.
        starter: starts the service when a request publishes.
        on_refusal: gets the error of a handler that a start refuses, and may raise it.
        options: the arguments of `EventBus`.
    """

    def __init__(
        self,
        database: DatabaseConfig,
        inbox: InboxConfig,
        watches: Sequence[graph.Declaration],
        starter: Starter | None,
        on_refusal: Callable[[Exception], None],
        **options: Any,
    ) -> None:
        super().__init__(**options)
        self._pipelines.offer_inbox(database, inbox)
        self._attachments.on_refusal = on_refusal
        self._watches = watches
        self._starter = starter

    @property
    def has_handlers(self) -> bool:
        """Whether a start would run any. Under `InterceptedBus`, the test runs them instead."""
        return bool(self._attachments.subscriptions) and not self._is_intercepted

    @property
    def is_started(self) -> bool:
        """Whether it has started and not yet stopped, possibly in the parent of this process."""
        return self._state in ("running", "stopping")

    def adopt_handlers(self, predecessor: LiveBus) -> None:
        """Before the start, take over the subscriptions of the bus that this one replaces."""
        for subscription in predecessor.subscriptions:
            if subscription.active:
                self._attachments.add(subscription)

    @contextmanager
    def withhold_handlers(self) -> Iterator[None]:
        """Return a context in which a started bus publishes, but runs no handlers."""
        self._attachments.is_withheld = True
        try:
            yield
        finally:
            self._attachments.is_withheld = False

    async def create_tables(self) -> None:
        """Refuse, because live updates also need the broker's tables and the SQL functions."""
        raise InvalidConfig(f"Live needs more than the bus's tables. {MIGRATION_ADVICE}")

    async def publish(self, event: Any, *extra: Any, **options: Any) -> list[SendResult]:
        """See `EventBus.publish`."""
        await self._start_for_publish(options)
        return await super().publish(event, *extra, **options)

    async def publish_batch(self, events: Iterable[Any], **options: Any) -> list[list[SendResult]]:
        """See `EventBus.publish_batch`."""
        await self._start_for_publish(options)
        return await super().publish_batch(events, **options)

    def publish_sync(self, event: Any, *extra: Any, **options: Any) -> list[SendResult]:
        """See `EventBus.publish_sync`."""
        if self._starter is not None:
            start = self._starter.start_for_publish(has_tx="tx" in options)
            if start is not None and "tx" not in options:
                start.wait_sync()
        return super().publish_sync(event, *extra, **options)

    async def _start_for_publish(self, options: dict[str, Any]) -> None:
        if self._starter is not None:
            start = self._starter.start_for_publish(has_tx="tx" in options)
            # On SQLite, a start would wait for the write lock that the transaction holds.
            if start is not None and "tx" not in options:
                await start.wait()

    def _needs_start(self, tx: Any) -> bool:
        if tx is not NO_TX and self._starter is not None and self._starter.is_responsible:
            return False  # the start was not forgotten
        return super()._needs_start(tx)

    def _check_subscription(self, subscription: HandlerSubscription) -> None:
        super()._check_subscription(subscription)
        for watch in self._watches:
            refuse_watched_type(subscription, watch.events)
        for declaration in subscription.list_declarations():
            # Through Redis or NATS, the event may come from an application with other routes.
            if self._router.resolve(declaration.type).subscribe == "memory":
                self._check_route(declaration)

    def _prepare(
        self, event: Any, options: Options, tx: Any, deliver_at: datetime | None
    ) -> tuple[Frame, tuple[str, ...]] | None:
        # Only a handler or a publish shows that a declared class is meant for this bus.
        if type(event) is not RawEvent:
            self._check_route(declaration_of(type(event)))
        return super()._prepare(event, options, tx, deliver_at)

    def _check_route(self, declaration: Declaration) -> None:
        """Refuse an event with a channel if its route does not lead to browsers."""
        if not declaration.channel:
            return
        route = self._router.resolve(declaration.type)
        if self._channel_resolvers.keys().isdisjoint(route.relayed or route.publish):
            raise InvalidConfig(
                f"{declaration.type} has the channel {declaration.channel[0]!r}, but the route of "
                f"{route.rule!r} names only {', '.join(route.transports)}, so no browser would "
                f'receive it. Give {declaration.type} a route that also names "live", or remove '
                "channel= from its @event."
            )


def refuse_watched_type(subscription: HandlerSubscription, events: ModelEvents) -> None:
    """Raise `InvalidConfig` if a handler waits for exactly one of a watched model's events."""
    name, _, change = subscription.pattern.rpartition(".")
    if name == events.name and change in ("created", "updated", "deleted", "changed"):
        raise InvalidConfig(
            f"The handler {subscription.name} subscribes to {subscription.pattern}, but a watched "
            "model's events go only to browsers, so no write would call it. Publish an event of "
            "another type with live.bus.publish_sync(event, tx=session), and subscribe to that. "
            f"If you publish {subscription.pattern} yourself, pass another name= to live.watch."
        )
