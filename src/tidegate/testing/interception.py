"""Runs the handlers of an application's own bus in a test, without its transports."""

from __future__ import annotations

import asyncio
import sys
from collections import deque
from contextlib import ExitStack
from datetime import UTC, datetime
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, Final, Self, overload
from unittest.mock import patch

from msgspec.structs import replace

from tidegate.errors import HandlerCrashed, InvalidConfig, TxBackgroundConflict
from tidegate.events.bus import EventBus
from tidegate.events.consume.attempts import judge_failure
from tidegate.events.consume.handler_subscription import decode_event
from tidegate.events.consume.handlers import bind_arguments, is_async
from tidegate.events.consume.pipelines import deliver_to, get_inbox_group
from tidegate.events.consume.retry import OUTBOX_RETRY, Retry
from tidegate.events.consume.runner import ThreadRunner
from tidegate.events.consume.subscriptions import find_transport
from tidegate.events.consume.threads import DaemonThreads, RunnerOptions, running_loop
from tidegate.events.consume.time_limit import TimeLimit, limit_async
from tidegate.events.dlq import dead_letter, describe_error
from tidegate.events.model.identity import identify
from tidegate.events.model.patterns import Pattern
from tidegate.events.publish.publisher import NO_TX, Options, SendResult, check_sync_tx
from tidegate.events.transports.base import Frame

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from tidegate.events.consume.handler_subscription import HandlerSubscription
    from tidegate.events.model.envelope import Envelope


_MAX_ATTEMPTS: Final = 100


class InterceptedBus:
    """Inside ``with`` or ``async with``, ``bus`` keeps its events here and starts no transport.

    When the block ends or the application stops the bus, the handlers run, one call at a time.
    The block then raises the first error that was not retried:

        with InterceptedBus(bus) as intercepted:
            client.post("/orders/7/pay")

    Routes, retries and the inbox apply, but nothing is delayed, and a handler gets at most 100
    attempts. The bus counts as started. ``tx`` is not checked for an open transaction, and a
    rollback does not withdraw an event. `Middleware.around_send` and the error sink are not called.

    Args:
        bus: the application's bus.
        session_factory: creates the sessions for handlers that take ``tx``: a ``sessionmaker`` for
            plain functions, or an ``async_sessionmaker``. The bus's own database is never used.
        timeout: total seconds to wait for handlers.

    Attributes:
        published: the envelopes of all events that were published, in order.
    """

    def __init__(
        self,
        bus: EventBus,
        *,
        session_factory: Callable[[], Any] | None = None,
        timeout: float = 10.0,
    ) -> None:
        if not isinstance(bus, EventBus):
            raise TypeError(f"InterceptedBus takes the application's EventBus, not {bus!r:.80}.")
        self.published: list[Envelope[Any]] = []
        self._bus = bus
        self._attachments = bus._attachments  # noqa: SLF001
        self._pipelines = bus._pipelines  # noqa: SLF001
        self._session_factory = session_factory
        self._timeout = timeout
        self._threads = _TestThreads(
            RunnerOptions(shares_flask_context=True, warns_of_open_transactions=False)
        )
        self._restore = ExitStack()  # undoes `_intercept`
        self._waiting: deque[Frame] = deque()
        self._inbox: set[tuple[str, str]] = set()  # the group and id of each handled event
        self._errors: list[BaseException] = []  # until `settled` raises

    def __enter__(self) -> Self:
        if running_loop() is not None:
            raise RuntimeError("In an async test, use `async with InterceptedBus(bus)`.")
        self._intercept()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        with self._restore:
            if kind is not None:
                return  # do not mask the test's own error
            if _uses_django():
                from asgiref.sync import async_to_sync  # noqa: PLC0415 - comes with Django

                async_to_sync(self.settled)()
            else:
                # Unlike `asyncio.run`, this leaves the thread's current event loop alone.
                with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
                    runner.run(self.settled())

    async def __aenter__(self) -> Self:
        self._intercept()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        with self._restore:
            if kind is None:
                await self.settled()

    @overload
    def events[EventT](self, of: type[EventT]) -> list[EventT]: ...
    @overload
    def events(self, of: str) -> list[Any]: ...
    def events(self, of: type | str) -> list[Any]:
        """Return the published events of a class or a type, as a handler receives them."""
        if isinstance(of, str):
            return [event.payload for event in self.published if event.type == of]
        return [event.payload for event in self.published if isinstance(event.payload, of)]

    async def settled(self) -> None:
        """Run the handlers of the waiting events, and of the events that they publish.

        Raises:
            Exception: the first error that was not retried. Its notes name the next ones.
            TimeoutError: the handlers did not finish in time.
        """
        await self._run_handlers()
        if not self._errors:
            return
        first, *later = self._errors
        self._errors.clear()
        for problem in dict.fromkeys(map(describe_error, later)):
            first.add_note(f"Another call failed with {problem}")
        raise first

    def _intercept(self) -> None:
        bus = self._bus
        subscribe = bus.subscribe

        def subscribe_and_attach(*arguments: Any, **options: Any) -> HandlerSubscription:
            subscription = subscribe(*arguments, **options)
            self._attach(subscription)
            return subscription

        replacements: dict[str, Any] = {
            "_is_intercepted": True,
            "create_tables": self._skip,
            "start": self._skip,
            "stop": self._stop,
            "subscribe": subscribe_and_attach,
            "publish": self._publish,
            "publish_batch": self._publish_batch,
            "publish_sync": self._publish_sync,
        }
        with ExitStack() as restore:
            restore.callback(self._detach)
            for subscription in bus.subscriptions:
                self._attach(subscription)
            restore.enter_context(patch.multiple(bus, **replacements))
            self._restore = restore.pop_all()

    def _attach(self, subscription: HandlerSubscription) -> None:
        """Check a subscription as a start would, and let its ``ready`` return."""
        for name in self._attachments.list_transports(subscription):
            if self._pipelines.uses_inbox(subscription, name):
                self._pipelines.check_retention(subscription, name)
        subscription.settle(None)

    def _detach(self) -> None:
        """Make ``ready`` wait for a real start again."""
        if self._bus._state == "new":  # noqa: SLF001
            for subscription in self._bus.subscriptions:
                subscription.unsettle()

    async def _skip(self) -> None:
        """Replace a method that would only connect to the bus's servers."""

    async def _stop(self, timeout: float = 10.0) -> None:  # noqa: ARG002, ASYNC109
        # The application may close what its handlers need as soon as this returns.
        await self._run_handlers()

    async def _publish(self, event: Any, **options: Any) -> list[SendResult]:
        return self._record([event], **options)[0]

    async def _publish_batch(self, events: Iterable[Any], **options: Any) -> list[list[SendResult]]:
        return self._record(events, id=None, **options)  # a batch takes no id

    def _publish_sync(self, event: Any, *, tx: Any = NO_TX, **options: Any) -> list[SendResult]:
        if tx is not NO_TX:
            check_sync_tx(event, tx)
        elif running_loop() is not None:
            raise RuntimeError(
                "publish_sync would wait for the event loop that it blocks; await bus.publish()"
            )
        return self._record([event], tx=tx, **options)[0]

    def _record(
        self,
        events: Iterable[Any],
        *,
        tx: Any = NO_TX,
        deliver_at: datetime | None = None,
        background: bool = False,
        **metadata: Any,
    ) -> list[list[SendResult]]:
        """Validate all events, then keep them. Return what the bus would."""
        if background and tx is not NO_TX:
            raise TxBackgroundConflict
        options = Options(**metadata)
        batch = [self._bus._prepare(event, options, tx, deliver_at) for event in events]  # noqa: SLF001
        results: list[list[SendResult]] = []
        for prepared in batch:
            if prepared is None:  # middleware has dropped it
                results.append([])
                continue
            frame, names = prepared
            self.published.append(replace(frame.envelope, payload=decode_event(frame)))
            self._waiting.append(frame)
            accepted = [SendResult(name, accepted=True) for name in names]
            results.append([] if background else accepted)
        return results

    async def _run_handlers(self) -> None:
        """Deliver the waiting events, and collect the errors."""
        try:
            async with asyncio.timeout(self._timeout):
                while self._waiting:
                    await self._deliver_to_all(self._waiting.popleft())
        except TimeoutError as error:
            self._waiting.clear()
            problem = (
                f"The handlers did not finish within {self._timeout:g} s. Look for a call that "
                "hangs or a cycle of events, or pass a longer timeout= to InterceptedBus."
            )
            error.args = (problem,)  # its traceback still shows where the handler was waiting
            self._errors.append(error)

    async def _deliver_to_all(self, frame: Frame) -> None:
        event_type = frame.envelope.type
        route = self._bus._router.resolve(event_type)  # noqa: SLF001
        for subscription in self._bus.subscriptions:
            name = find_transport(subscription, route)
            if name and subscription.active and Pattern(subscription.pattern).matches(event_type):
                await self._deliver(subscription, name, frame)

    async def _deliver(self, subscription: HandlerSubscription, name: str, frame: Frame) -> None:
        """Call a handler as often as it would be called through the transport ``name``."""
        row = get_inbox_group(subscription), identify(frame.envelope)
        uses_inbox = self._pipelines.uses_inbox(subscription, name)
        if uses_inbox and row in self._inbox:
            return
        at_least_once = self._bus.transports[name].capabilities.at_least_once
        default = Retry() if at_least_once else Retry(attempts=1)
        if self._bus.inspector.way(frame.envelope.type).relay is not None:
            default = OUTBOX_RETRY
        retry = subscription.retry or default
        call = None
        if self._pipelines.is_transactional(subscription):
            call = partial(self._call_with_session, subscription)
        middlewares = self._bus._middlewares  # noqa: SLF001
        deliver = deliver_to(subscription, name, middlewares, self._threads, call)
        for attempt in count(1):
            try:
                # In a task, each call has its own context variables.
                await asyncio.ensure_future(deliver(frame, attempt))
                break
            except Exception as error:  # noqa: BLE001 - `settled` raises it
                verdict = judge_failure(retry, error, attempt)
            if verdict.delay is None or attempt == _MAX_ATTEMPTS:
                self._give_up(subscription, frame, verdict.error, attempt)
                return
        if uses_inbox:
            self._inbox.add(row)

    def _give_up(
        self, subscription: HandlerSubscription, frame: Frame, error: BaseException, attempts: int
    ) -> None:
        group = subscription.group
        now = datetime.now(UTC)
        letter = dead_letter(frame.envelope, error, attempts=attempts, group=group, now=now)
        if letter is not None:
            self._waiting.append(Frame(letter, frame.body))
        cause = error.__cause__ if isinstance(error, HandlerCrashed) else None
        self._errors.append(cause or error)

    async def _call_with_session(
        self, subscription: HandlerSubscription, envelope: Envelope[Any]
    ) -> None:
        """Commit if the handler returns, and roll back if it raises."""
        from tidegate.events.inbox import transactional  # noqa: PLC0415 - needs an extra

        call = bind_arguments(subscription.handler, with_tx=True)
        session = self._create_session(subscription)
        timeout = subscription.timeout
        if is_async(subscription.handler):
            async with session, session.begin():
                await transactional.await_handler(limit_async(call, timeout), envelope, session)
            return
        limit = None if timeout is None else TimeLimit(timeout)
        if limit is not None:
            call = partial(limit.call_handler, call)

        def run_in_thread() -> None:
            with session, session.begin():
                transactional.call_handler(call, envelope, session)

        runner = ThreadRunner(subscription.name, 1, self._threads)
        await runner.run(run_in_thread, limit)

    def _create_session(self, subscription: HandlerSubscription) -> Any:
        from sqlalchemy.ext.asyncio import AsyncSession  # noqa: PLC0415 - needs an extra
        from sqlalchemy.orm import Session  # noqa: PLC0415

        is_async_handler = is_async(subscription.handler)
        session = self._session_factory() if self._session_factory else None
        if not isinstance(session, AsyncSession if is_async_handler else Session):
            maker = "async_sessionmaker" if is_async_handler else "sessionmaker"
            raise InvalidConfig(
                f"Handler {subscription.name} takes tx. "
                f"Pass session_factory={maker}(test_engine) to InterceptedBus."
            )
        return session


class _TestThreads(DaemonThreads):
    """Under Django, runs synchronous handlers in the test's thread, and so in its transaction."""

    async def run(self, call: Callable[[], Any], on_end: Sequence[Callable[[], None]] = ()) -> Any:
        if not _uses_django():
            return await super().run(call, on_end)
        from asgiref.sync import sync_to_async  # noqa: PLC0415 - comes with Django

        try:
            return await sync_to_async(call)()
        finally:
            for callback in on_end:
                callback()


def _uses_django() -> bool:
    registry = getattr(sys.modules.get("django.apps"), "apps", None)
    return registry is not None and bool(registry.ready)
