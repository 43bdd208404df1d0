"""The path from a transport's frame through the inbox and the middleware to a handler."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, Final, cast

from msgspec.structs import replace

from tidegate.backends.cleanup.handlers import CommitRule
from tidegate.config.events import InboxConfig
from tidegate.errors import InboxRetentionTooShort, InvalidConfig
from tidegate.events.consume.consumer import ConsumerTransport
from tidegate.events.consume.handler_subscription import stable_name
from tidegate.events.consume.handlers import (
    bind_arguments,
    build_caller,
    takes_tx,
)
from tidegate.events.consume.job_receipt import MarkRecorded
from tidegate.events.consume.retry import OUTBOX_RETRY, Retry
from tidegate.events.middleware.base import Delivery, handle_through, in_order, overriding
from tidegate.events.model.correlation import correlation_id

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping, Sequence

    from tidegate.config.events import DatabaseConfig, EventsConfig
    from tidegate.events.consume.handler_subscription import HandlerSubscription
    from tidegate.events.consume.threads import DaemonThreads
    from tidegate.events.inbox import Inbox
    from tidegate.events.middleware import Middleware
    from tidegate.events.model.envelope import Envelope
    from tidegate.events.transports.base import (
        Deliver,
        Frame,
        RelayTransport,
        Transport,
    )


_LOG: Final = logging.getLogger("tidegate.events")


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
            cast("RelayTransport", transport)
            for transport in transports.values()
            if transport.capabilities.relays
        ]
        self._middlewares = middlewares
        self._threads = threads
        self._session_factory = session_factory
        self._inbox: Inbox | None = None
        self._is_optional = False  # see `offer_inbox`

    def offer_inbox(self, database: DatabaseConfig, inbox: InboxConfig) -> None:
        """Give a bus without a database an inbox, for only the handlers with ``deduplicate``."""
        self._config = replace(self._config, database=database, inbox=inbox)
        self._url = database.url
        self._is_optional = True

    def check(self, subscription: HandlerSubscription) -> None:
        """Raise `TypeError` or `InvalidConfig` if the handler cannot get what it asks for."""
        bind_arguments(subscription.handler, with_tx=self.is_transactional(subscription))
        if subscription.deduplicate and self._url is None:
            raise InvalidConfig(
                f"Handler {subscription.name} has deduplicate=True, but this bus has no inbox. "
                "Use a bus from EventBus.from_config with url in [events.database], and do not "
                "turn its inbox off."
            )

    def is_transactional(self, subscription: HandlerSubscription) -> bool:
        """Return whether the handler gets the inbox's session."""
        possible = self._url and subscription.group and self._config.inbox.mode == "transactional"
        return bool(possible) and takes_tx(subscription.handler)

    def uses_inbox(self, subscription: HandlerSubscription, name: str) -> bool:
        """Return whether the inbox filters what the transport ``name`` delivers to a handler."""
        if self._url is None:
            return False
        if self._is_optional:
            return subscription.deduplicate
        if subscription.group and self._transports[name].capabilities.at_least_once:
            return True
        return subscription.deduplicate or self.is_transactional(subscription)

    def check_retention(self, subscription: HandlerSubscription, name: str) -> None:
        """Raise `InboxRetentionTooShort` if the inbox could forget an event that is retried."""
        transport = self._transports[name]
        retry = subscription.retry or (OUTBOX_RETRY if self._relays else Retry())
        needed = retry.longest() + max((relay.retry_window for relay in self._relays), default=0)
        attempt_seconds = subscription.timeout or 0.0
        if isinstance(transport, ConsumerTransport):
            attempt_seconds += transport.attempt_timeout
        needed += (retry.attempts or 1) * attempt_seconds
        if self._config.inbox.retention <= needed:
            raise InboxRetentionTooShort(self._config.inbox.retention, needed)

    async def build(self, subscription: HandlerSubscription, name: str) -> Deliver:
        """Return the function that the transport ``name`` calls with each frame."""
        has_receipts = isinstance(self._transports[name], ConsumerTransport)
        group = get_inbox_group(subscription)
        url = self._url
        middlewares = self._middlewares
        call = None
        if url and self.is_transactional(subscription):
            inbox = await self._open_inbox(url, subscription, name)
            call = await inbox.transactional.wrap(subscription, group)
            middlewares = [*middlewares, MarkRecorded()]
        elif url and subscription.deduplicate and not has_receipts:
            inbox = await self._open_inbox(url, subscription, name)
            middlewares = in_order([*middlewares, inbox.waiting_lease(group)])
        elif url and self.uses_inbox(subscription, name):
            inbox = await self._open_inbox(url, subscription, name)
            middlewares = in_order([*middlewares, inbox.lease(group)])
        elif self._lacks_database and has_receipts:
            self._warn_of_duplicates()
        rule = CommitRule(
            is_durable=bool(self._relays) or self._transports[name].capabilities.at_least_once,
            middleware_may_commit=not all(map(_is_ours, overriding(middlewares, "around_handle"))),
        )
        return deliver_to(subscription, name, middlewares, self._threads, call, rule=rule)

    def prepare_close(self, timeout: float) -> None:
        """See `Inbox.prepare_stop`."""
        if self._inbox is not None:
            self._inbox.prepare_stop(timeout)

    async def close(self) -> None:
        """Stop the inbox. The next `build` starts a new one."""
        inbox = self._inbox
        self._inbox = None
        if inbox is not None:
            await inbox.stop()

    def _warn_of_duplicates(self) -> None:
        self._lacks_database = False  # warn once
        _LOG.warning(
            "The inbox is off because there is no database, so handlers can receive duplicates. "
            'Set url in [events.database], or mode = "off" in [events.inbox]. On live.bus, pass '
            "deduplicate=True."
        )

    async def _open_inbox(self, url: str, subscription: HandlerSubscription, name: str) -> Inbox:
        from tidegate.events.inbox import Inbox  # noqa: PLC0415 - needs an extra

        self.check_retention(subscription, name)
        inbox = self._inbox or Inbox(url, self._config, self._session_factory, self._threads)
        self._inbox = inbox
        await inbox.start()
        return inbox


def _is_ours(middleware: Middleware) -> bool:
    return str(getattr(middleware.around_handle, "__module__", "")).startswith("tidegate.")


def get_inbox_group(subscription: HandlerSubscription) -> str:
    """Return the name under which the inbox records the ids that a subscription has handled."""
    return subscription.group or stable_name(subscription.name)


def deliver_to(
    subscription: HandlerSubscription,
    transport: str,
    middlewares: Sequence[Middleware],
    threads: DaemonThreads,
    call: Callable[[Envelope], Awaitable[None]] | None = None,
    *,
    rule: CommitRule | None = None,
) -> Deliver:
    """Build the callback that decodes a frame and runs the middleware and the handler.

    ``middlewares`` is ordered outermost first. Synchronous handlers run in ``threads``. ``call``
    replaces the direct handler call.
    """
    call = call or build_caller(
        subscription.handler, threads, subscription.timeout, subscription.concurrency, rule
    )
    decode = subscription.decode
    name = subscription.name
    group = subscription.group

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
