"""Retries, timeouts, dead letters and flow control, shared by the at-least-once transports."""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final, Protocol, cast, runtime_checkable

from tidegate._internal.clock import monotonic
from tidegate._internal.throttle import Throttle
from tidegate.errors import BusStopped, Permanent, TransportUnavailable
from tidegate.events.consume.attempts import NOT_AN_ATTEMPT, judge_failure
from tidegate.events.consume.dispatch import Dispatcher, finish
from tidegate.events.consume.handler_health import HandlerHealth, InboxUnavailable
from tidegate.events.consume.retry import Retry
from tidegate.events.dlq import dead_letter, describe_error
from tidegate.events.transports.base import Frame, Receipt, Transport

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Callable, Sequence

    from tidegate.events.model.envelope import Envelope
    from tidegate.events.transports.base import Deliver, SubscriptionSpec

__all__ = [
    "Consumer",
    "ConsumerTransport",
    "InboxUnavailable",
    "Message",
    "MessageSource",
    "RetryStore",
]


_MAX_MESSAGES: Final = 1024
_MAX_BYTES: Final = 16 * 1024 * 1024
_MIN_PREFETCH: Final = 8
_MAX_PREFETCH: Final = 512
_PREFETCH_SECONDS: Final = 0.25
"""A consumer reads ahead about as many messages as it handles in this time."""

_MIN_CRASHES: Final = 3
_YIELD_INTERVAL: Final = 0.01
"""How often handlers that never suspend yield to acknowledgements and heartbeats."""

_STALL_CHECK_INTERVAL: Final = 0.5
_MAX_PAUSE: Final = 2.0
_RECORD_TIMEOUT: Final = 30.0
_UNDO_TIMEOUT: Final = 0.5
"""How long a shutdown tries to uncount an attempt that it has interrupted."""


@runtime_checkable
class ConsumerTransport(Transport, Protocol):
    """A transport that runs handlers with `Consumer`."""

    healthy: bool
    """Whether its server is reachable."""

    attempt_timeout: float
    """The most seconds until an unfinished attempt is repeated, for the inbox's retention check."""

    @property
    def dispatchers(self) -> Sequence[Dispatcher]:
        """The dispatcher of each subscription."""

    async def stop_consuming(self, timeout: float) -> None:  # noqa: ASYNC109
        """Stop reading and wait for running handlers. Publishing keeps working until `stop`."""


class MessageSource(Protocol):
    """The broker operations behind a `Consumer`. The async ones raise `TransportUnavailable`."""

    def ack(self, message_id: bytes) -> None:
        """Queue an acknowledgement."""

    async def record_attempt(self, message_id: bytes, attempt: int) -> None:
        """Send the queued acknowledgements, and store that an attempt is starting."""

    async def dead_letter(
        self, message_id: bytes, error: str, attempts: int, notification: Frame | None
    ) -> None:
        """Store a dead letter, publish its notification and acknowledge. Must be idempotent."""


@runtime_checkable
class RetryStore(Protocol):
    """A `MessageSource` whose retry delays survive a restart."""

    async def record_retry(self, message_id: bytes, attempts: int, delay: float) -> None:
        """Store that an attempt failed and the next is due in ``delay`` seconds.

        The next `MessageSource.record_attempt` clears the due time.
        """


class Message(Receipt):
    """The delivery state of one broker message.

    Args:
        source: where it came from.
        message_id: the broker's id.
        size: its size in bytes.
        attempts: the attempts that earlier consumers recorded.
        reclaimed: its last consumer died, possibly because of this message.
        retry_in: the seconds left of a delay in the `RetryStore`, even if that is 0 or less.
    """

    __slots__ = (
        *("attempts", "due", "failure", "id", "leased_since", "reclaimed", "size", "source"),
        "may_have_crashed",
    )

    def __init__(
        self,
        source: MessageSource,
        message_id: bytes,
        size: int,
        attempts: int,
        *,
        reclaimed: bool,
        retry_in: float | None = None,
    ) -> None:
        self.source = source
        self.id = message_id
        self.size = size
        self.attempts = attempts
        self.reclaimed = reclaimed
        self.leased_since = float("inf")  # when the inbox first found another consumer's lease
        self.due = monotonic() + retry_in if retry_in else 0.0
        # True until an attempt ends without a crash.
        self.may_have_crashed = reclaimed and attempts > 0 and retry_in is None
        self.failure: BaseException | None = None
        self.recorded = None


class _RetryLater(Exception):
    """Asks the dispatcher to hold the key and call again after ``args[0]`` seconds."""


class _UntilSettled(Retry, frozen=True):
    def delay(self, error: BaseException, attempt: int, random: float) -> float:  # noqa: ARG002
        if isinstance(error, _RetryLater):
            return float(error.args[0])
        return min(_MAX_PAUSE, 0.05 * attempt)


class Consumer:
    """Runs one subscription's handler. A key is held until its message is handled or dead.

    Args:
        spec: the subscription.
        deliver: its handler.
        handler_timeout: seconds allowed for one attempt; 0 for no limit. A ``timeout`` in ``spec``
            replaces it.
        outcomes: counts ``handled``, ``failed`` and ``dead``.
        wake: called when `demand` may have grown.

    Attributes:
        free_messages: how many more messages fit in memory.
        free_bytes: likewise, in bytes.
        warn: reports why the subscription cannot make progress.
    """

    def __init__(
        self,
        spec: SubscriptionSpec,
        deliver: Deliver,
        *,
        handler_timeout: float,
        outcomes: Counter[str],
        wake: Callable[[], None],
    ) -> None:
        self.dispatcher = Dispatcher(
            spec.name,
            self._process,
            concurrency=spec.concurrency,
            retry=_UntilSettled(),
            on_failure=lambda *_: None,  # the broker still has the message
        )
        self.free_messages = _MAX_MESSAGES + spec.concurrency
        self.free_bytes = _MAX_BYTES
        self.outcomes = outcomes
        self.health = HandlerHealth(spec.name, spec.timeout or handler_timeout)
        self.warn = self.health.warn
        self._spec = spec
        self._deliver = deliver
        self._retry = spec.retry or Retry()
        self._timeout = handler_timeout if spec.timeout is None else 0.0
        self._wake = wake
        self._recording: set[asyncio.Future[None]] = set()
        self._isolation = asyncio.Semaphore()
        self._buffered: dict[Message, str | None] = {}  # the key of each unsettled message
        self._stall_checks = Throttle(_STALL_CHECK_INTERVAL)
        self._recent = 0.0  # completions, decaying over _PREFETCH_SECONDS
        self._measured_at = self._yield_at = monotonic()

    def demand(self) -> int:
        """Return how many messages to read. Slow handlers leave the backlog to other consumers."""
        now = monotonic()
        self._recent *= math.exp((self._measured_at - now) / _PREFETCH_SECONDS)
        self._measured_at = now
        target = max(_MIN_PREFETCH, self._spec.concurrency, min(int(self._recent), _MAX_PREFETCH))
        if self.dispatcher.runnable > target // 2 or self.free_bytes <= 0:
            return 0
        return min(target, self.free_messages)

    def check_stall(self, *, is_source_full: bool) -> None:
        """Report in `health` whether waiting retries have stopped the reading. Call it each second.

        ``is_source_full`` says that unacknowledged messages have reached a limit of the transport,
        which also counts those that wait for another consumer.
        """
        if self._stall_checks.allow():
            is_full = is_source_full or min(self.free_messages, self.free_bytes) <= 0
            self.health.note_stall(is_stalled=is_full and self._is_mostly_retrying())

    def submit(self, envelope: Envelope, message: Message) -> None:
        """Queue an event from `codec.decode` behind the earlier events of its key."""
        if not self.dispatcher.closed:
            self.free_messages -= 1
            self.free_bytes -= message.size
            self._buffered[message] = envelope.key
            message.upcoming = self.dispatcher.upcoming
            self.dispatcher.put(Frame(envelope, bytes(envelope.payload), receipt=message))

    @property
    def busy(self) -> bool:
        """Whether more acknowledgements are to come."""
        return bool(self.dispatcher.size or self._recording)

    def close(self) -> None:
        """Start no more handler calls."""
        self.dispatcher.close(BusStopped())
        self._wake()

    async def stop(self, timeout: float) -> None:  # noqa: ASYNC109
        """Wait for running handlers; cancel them and raise `ShutdownTimeout` at the deadline."""
        deadline = monotonic() + timeout
        self.close()
        await finish([self.dispatcher], timeout)
        if self._recording:
            await asyncio.wait(self._recording, timeout=max(0, deadline - monotonic()))

    def _is_mostly_retrying(self) -> bool:
        """Whether retries and the later events of their keys take most of the used buffer."""
        retried_keys = {key for message, key in self._buffered.items() if message.due} - {None}
        used = retrying = 0
        for message, key in self._buffered.items():
            share = message.size if self.free_bytes <= 0 else 1
            used += share
            if message.due or key in retried_keys:
                retrying += share
        return retrying > used / 2

    async def _process(self, frame: Frame, _call: int) -> None:
        message = cast("Message", frame.receipt)
        if message.due and (delay := message.due - monotonic()) > 0:
            raise _RetryLater(delay)
        self.health.start_call(message, frame.envelope)
        try:
            if message.may_have_crashed:
                await self._attempt_after_crash(frame, message)
            elif message.failure is None:
                await self._attempt(frame, message)
            if message.failure is not None:
                await self._dead_letter(frame, message, message.failure)
        except (TransportUnavailable, *NOT_AN_ATTEMPT) as error:
            self.warn(error)
            raise
        finally:
            self.health.end_call(message)
            self._wake()
        if monotonic() >= self._yield_at:
            # Handlers that never suspend would starve acknowledgements and heartbeats.
            # The message has its outcome, so a cancellation must not make it run again. The
            # dispatcher still sees that the task is cancelled, and ends it.
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0)
            self._yield_at = monotonic() + _YIELD_INTERVAL

    async def _attempt_after_crash(self, frame: Frame, message: Message) -> None:
        # A crash may have had another cause, so at least `_MIN_CRASHES` attempts are made.
        if message.attempts >= max(self._retry.attempts or math.inf, _MIN_CRASHES):
            message.failure = Permanent("The consumer process died during the last attempt.")
            return
        # One such message at a time, so that the next crash counts only against its cause.
        async with self._isolation:
            await self._attempt(frame, message)
            if message.recorded is not None:  # until then it is not acknowledged
                await asyncio.wait([message.recorded], timeout=_RECORD_TIMEOUT)

    async def _attempt(self, frame: Frame, message: Message) -> None:
        attempt = message.attempts + 1
        # An attempt is stored before it starts, so that it still counts if it kills the process.
        # A fresh message's first attempt skips that write. Storing the old count takes it back.
        counted = message.reclaimed or attempt > 1
        if counted:
            await message.source.record_attempt(message.id, attempt)
            if self.dispatcher.closed:
                await message.source.record_attempt(message.id, message.attempts)
                return
        try:
            await (self._deliver_in_time if self._timeout else self._deliver)(frame, attempt)
        except KeyboardInterrupt, SystemExit, GeneratorExit:
            raise
        except BaseException as error:
            task = asyncio.current_task()
            if self.dispatcher.closed and task is not None and task.cancelling():
                if counted:  # an attempt that shutdown interrupts has not failed
                    with suppress(TransportUnavailable, BusStopped, TimeoutError):
                        async with asyncio.timeout(_UNDO_TIMEOUT):
                            await message.source.record_attempt(message.id, message.attempts)
                raise
            verdict = judge_failure(self._retry, error, attempt)
            if not verdict.counts:
                if counted:
                    await message.source.record_attempt(message.id, message.attempts)
                raise verdict.error from None
            message.attempts = attempt
            message.may_have_crashed = False
            self.outcomes["failed"] += 1
            if (delay := verdict.delay) is not None:
                self._spec.will_retry(verdict.error, frame, attempt, delay)
                message.due = monotonic() + delay
                if isinstance(message.source, RetryStore):
                    await message.source.record_retry(message.id, attempt, delay)
                raise _RetryLater(delay) from None
            message.failure = verdict.error
            return
        if message.recorded is None:
            self._ack(message)
        else:  # the inbox has yet to store the completion, which must precede the acknowledgement
            self._recording.add(message.recorded)
            message.recorded.add_done_callback(lambda _: self._ack(message))

    async def _deliver_in_time(self, frame: Frame, attempt: int) -> None:
        limit = asyncio.timeout(self._timeout)
        try:
            async with limit:
                await self._deliver(frame, attempt)
        except TimeoutError as error:
            if not limit.expired():
                raise
            problem = f"The handler exceeded handler_timeout ({self._timeout:g} s)."
            raise TimeoutError(problem) from error

    async def _dead_letter(self, frame: Frame, message: Message, error: BaseException) -> None:
        attempts = message.attempts
        group = self._spec.group
        now = datetime.now(UTC)
        letter = dead_letter(frame.envelope, error, attempts=attempts, group=group, now=now)
        notification = None if letter is None else Frame(letter, frame.body)
        await message.source.dead_letter(message.id, describe_error(error), attempts, notification)
        self._settle(message, "dead")
        self._spec.gave_up(error, frame)

    def _ack(self, message: Message) -> None:
        message.source.ack(message.id)
        self._settle(message, "handled")
        if message.recorded is not None:
            self._recording.discard(message.recorded)
            self._wake()

    def _settle(self, message: Message, outcome: str) -> None:
        del self._buffered[message]
        self.outcomes[outcome] += 1
        self._recent += 1
        self.free_messages += 1
        self.free_bytes += message.size
