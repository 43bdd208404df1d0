"""The relay: forwards committed outbox rows to their target transports, in order per key."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import time
from collections import defaultdict
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

from tidegate.errors import (
    BusStopped,
    Permanent,
    QueueFull,
    TidegateError,
    TransportNotFound,
    TransportUnavailable,
    UnknownPayload,
)
from tidegate.events.codec import decode
from tidegate.events.dlq import dead_letter, format_error, is_dead_letter, scrub
from tidegate.events.retry import Retry
from tidegate.events.transports.base import Frame, rounds_by_key
from tidegate.events.transports.outbox.lease import LeaseLost
from tidegate.events.transports.outbox.writer import build_row

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from tidegate.config.events import OutboxTransportConfig
    from tidegate.events.transports.base import BusContext
    from tidegate.events.transports.outbox.lease import Lease
    from tidegate.events.transports.outbox.store import Row, Store

__all__ = ["Relay", "retry_policy"]

_LOG: Final = logging.getLogger("tidegate.events")
_UNAVAILABLE: Final = (TransportUnavailable, QueueFull, BusStopped, TimeoutError)
"""Errors that say nothing about the event, and so do not count as an attempt."""

_MIN_POLL: Final = 0.005
_MAX_POLL: Final = 0.1
_MAX_POLL_NOTIFIED: Final = 0.5
_DUE_INTERVAL: Final = 0.25
_REBALANCE_INTERVAL: Final = 1.0
_MAX_PAUSE: Final = 2.0
_MAX_DEFERRAL: Final = 30.0


def retry_policy(config: OutboxTransportConfig) -> Retry:
    """Return the relay's backoff: 2, 4, 8 ... seconds with jitter, up to one hour."""
    return Retry(attempts=config.max_retries, base=2.0, on=BaseException)


class Relay:
    """One task that alternates between leasing slots, reading a batch, sending and recording it.

    Attributes:
        notified: returns whether the database reports commits, which allows slower polling.
    """

    def __init__(
        self, store: Store, lease: Lease, context: BusContext, config: OutboxTransportConfig
    ) -> None:
        self.notified: Callable[[], bool] = lambda: False
        self._store = store
        self._lease = lease
        self._context = context
        self._config = config
        self._retry = retry_policy(config)
        self._targets = {name for route in context.router.ways for name in route.relayed}
        self._wakeup = asyncio.Event()
        self._stop = asyncio.Event()
        self._poll = _MIN_POLL
        self._limit = config.batch_size
        self._suspects = 0  # rows still to be sent one by one after a takeover
        self._outages: dict[str, tuple[float, float, BaseException]] = {}  # since, next probe, why
        self._rebalance_at = self._due_at = 0.0

    def wake(self) -> None:
        """Look for new rows now, and again soon in case their transaction is still open."""
        self._poll = _MIN_POLL
        self._wakeup.set()

    def stop(self) -> None:
        """Make `run` return after recording the sends in flight."""
        self._stop.set()
        self._wakeup.set()

    async def run(self) -> None:
        """Relay rows until `stop`. Rows stay in the table while anything is unavailable."""
        async with contextlib.aclosing(self._store):
            await self._loop()

    async def _loop(self) -> None:
        failures = 0
        while not self._stop.is_set():
            self._wakeup.clear()
            try:
                busy = await self._step()
            except LeaseLost:
                _LOG.warning("The outbox relay lost its lease and registers again.")
                self._rebalance_at = 0.0
                continue
            except Exception as error:  # noqa: BLE001 - the relay outlives every failure
                if failures % 30 == 0:
                    unexpected = not isinstance(error, TidegateError)
                    _LOG.warning("The outbox relay will retry. %s", error, exc_info=unexpected)
                failures += 1
                self._store.rewind()
                await _wait(self._stop, min(_MAX_PAUSE, 0.1 * failures))
                continue
            if failures:
                _LOG.info("The outbox relay has recovered.")
                failures = 0
            if busy:
                self._poll = _MIN_POLL
                continue
            delay = _MAX_POLL_NOTIFIED if self.notified() else self._poll
            self._poll = min(self._poll * 2, _MAX_POLL)
            jitter = random.uniform(0.8, 1)  # noqa: S311
            await _wait(self._wakeup, min(delay, self._config.relay_interval) * jitter)

    async def _step(self) -> bool:
        """Process one batch of due rows and one of pending rows; return whether there were any."""
        lease, store = self._lease, self._store
        if time.monotonic() >= self._rebalance_at:
            before = lease.id, lease.slots
            if await lease.rebalance():
                self._suspects = self._config.batch_size
            if (lease.id, lease.slots) != before:
                store.rewind()
            self._rebalance_at = time.monotonic() + min(_REBALANCE_INTERVAL, lease.seconds / 3)
        if not lease.slots or not lease.usable:
            return False
        due = []
        if time.monotonic() >= self._due_at:
            due = await store.read_due(self._batch_limit())
            self._due_at = 0.0 if due else time.monotonic() + _DUE_INTERVAL
            if delayed := [row.id for row in due if row.status == "delayed"]:
                await store.enqueue_delayed(delayed)
            await self._process([row for row in due if row.status == "failed"])
        pending = await store.read_pending(self._batch_limit())
        if blocked := [row.id for row in pending if row.key_failed]:
            await store.block(blocked)
        await self._process([row for row in pending if not row.key_failed])
        if not due and not pending:
            self._suspects = 0
        return bool(due or pending)

    def _batch_limit(self) -> int:
        return 1 if self._suspects else self._limit

    def _all_unavailable(self) -> bool:
        return bool(self._outages) and self._targets <= self._outages.keys()

    async def _wait_for_probe(self) -> None:
        """Give each batch its own probe, or retries for one bad shard would starve new rows."""
        while self._all_unavailable() and not self._stop.is_set():
            left = min(probe_at for _, probe_at, _ in self._outages.values()) - time.monotonic()
            if left <= 0:
                return
            await _wait(self._stop, left)

    def _may_send(self) -> bool:
        return self._lease.usable and not self._stop.is_set()

    async def _process(self, batch: list[Row]) -> None:
        if not batch:
            return
        await self._wait_for_probe()
        if not self._may_send():
            return
        rows, frames = [], []
        failed: list[tuple[Row, Frame | None, BaseException]] = []
        for row in batch:
            try:
                envelope = decode(row.frame)
            except UnknownPayload as error:
                failed.append((row, None, error))
                continue
            frame = Frame(envelope, bytes(envelope.payload), tuple(row.channels.split()))
            if row.attempts >= self._config.max_retries:
                failed.append((row, frame, Permanent(row.last_error or "no attempts are left")))
                continue
            row.attempts += 1
            rows.append(row)
            frames.append(frame)
        if self._suspects and rows:
            # One of these rows may have killed the last relay, so count the attempt beforehand.
            self._suspects -= 1
            rows[0].last_error = "The relay stopped while it was sending this event."
            await self._store.save([(rows[0], 0.0)])
        done = []
        held: set[bytes | None] = set()
        for indexes in rounds_by_key(frames):
            sending = [(rows[i], frames[i]) for i in indexes if rows[i].event_key not in held]
            errors = await self._send(sending)
            for row, frame in sending:
                if row.id in errors:
                    failed.append((row, frame, errors[row.id]))
                    held.add(row.event_key)
                else:
                    done.append(row)
            if not self._may_send():
                break
        # Completions first: a failed row would block the delivered rows before it.
        await self._complete(done)
        if failed:
            await self._record_failures(failed)

    async def _send(self, batch: list[tuple[Row, Frame]]) -> dict[int, BaseException]:
        """Send rows to the targets that have not accepted them yet; return errors by row id."""
        by_target = defaultdict(list)
        for item in batch:
            row = item[0]
            for target in row.targets.split():
                if row.delivered is None or target not in row.delivered.split():
                    by_target[target].append(item)
        errors: dict[int, BaseException] = {}
        for target, items in by_target.items():
            results = await self._send_to(target, [frame for _, frame in items])
            for (row, _), error in zip(items, results, strict=True):
                if error is None:
                    row.delivered = f"{row.delivered} {target}" if row.delivered else target
                elif isinstance(error, _UNAVAILABLE) or isinstance(
                    errors.get(row.id), Permanent | None
                ):
                    errors[row.id] = error  # keep the row alive while any target may accept it
        return errors

    async def _send_to(self, target: str, frames: list[Frame]) -> Sequence[BaseException | None]:
        if target not in self._context.transports:
            return [TransportNotFound(target, sorted(self._context.transports))] * len(frames)
        if not self._lease.usable:
            return [TransportUnavailable("the relay's lease has expired")] * len(frames)
        outage = self._outages.get(target)
        started = time.monotonic()
        if outage is not None and started < outage[1]:
            return [outage[2]] * len(frames)
        try:
            results = await self._context.send(target, frames)
        except asyncio.CancelledError:
            if (task := asyncio.current_task()) is not None and task.cancelling():
                raise
            # It leaked from the target. Ending here would leave the slots leased but unserved.
            results = [TransportUnavailable(f"{target} cancelled the send")] * len(frames)
        except Exception as error:  # noqa: BLE001 - recorded in the rows
            results = [error] * len(frames)
        first, now = results[0], time.monotonic()
        if isinstance(first, TimeoutError):
            self._limit = max(1, len(frames) // 2)  # the target may be too slow for a full batch
        elif first is None and now - started < self._context.config.events.publish_timeout / 4:
            self._limit = min(self._limit * 2, self._config.batch_size)
        if first is not None and all(isinstance(result, _UNAVAILABLE) for result in results):
            if outage is None:
                _LOG.warning("Outbox rows are waiting for %s: %s", target, format_error(first))
            since = now if outage is None else outage[0]
            self._outages[target] = since, now + min(_MAX_PAUSE, 0.1 + (now - since) / 2), first
        elif self._outages.pop(target, None):
            _LOG.info("%s accepts outbox rows again.", target)
        return results

    async def _complete(self, rows: list[Row]) -> None:
        if rows:
            await self._unblock(rows)
            await self._store.complete([row.id for row in rows])

    async def _unblock(self, finished: list[Row]) -> None:
        if keys := [row.event_key for row in finished if row.key_failed and row.event_key]:
            await self._store.unblock(keys)

    async def _record_failures(self, failed: list[tuple[Row, Frame | None, BaseException]]) -> None:
        now = time.monotonic()
        outage = max((now - since for since, _, _ in self._outages.values()), default=0.0)
        updates, dead, letters, dropped = [], [], [], []
        for row, frame, error in failed:
            row.last_error = scrub(format_error(error)).replace("\0", " ")
            if isinstance(error, _UNAVAILABLE):
                row.attempts -= 1
                # During a short outage of all targets the queue stays as it is. Otherwise the row
                # steps aside, so that rows for other targets, shards or handlers can pass.
                if outage > _MAX_DEFERRAL or not self._all_unavailable():
                    row.status = "failed"
                updates.append((row, min(_MAX_DEFERRAL, 0.5 + outage / 4)))
                continue
            delay = self._retry.delay(error, row.attempts, random.random())  # noqa: S311
            if delay is None and frame is not None and is_dead_letter(frame.envelope):
                dropped.append(row)  # the dead row that it reports is still there
                continue
            row.status = "dead" if delay is None else "failed"
            updates.append((row, delay or 0.0))
            if delay is None:
                dead.append((row, frame, error))
                letters += [] if frame is None else self._dead_letters(row, frame, error)
        await self._complete(dropped)
        await self._unblock([row for row, _, _ in dead])
        if updates:
            await self._store.save(updates, letters)
        for row, frame, error in dead:
            if frame is None:
                _LOG.error("Outbox row %d is unreadable and was marked dead: %s", row.id, error)
            else:
                self._context.report(error, frame)

    def _dead_letters(
        self, row: Row, frame: Frame, error: BaseException
    ) -> list[dict[str, object]]:
        """Return the row that notifies subscribers of ``tidegate-dlq.TYPE``, if any can exist."""
        target = self._context.router.way(frame.envelope.type).subscribe
        now = datetime.now(UTC)
        letter = dead_letter(frame.envelope, error, attempts=row.attempts, group=None, now=now)
        if letter is None or target is None:
            return []
        return [build_row(Frame(letter, frame.body), [target]) | {"event_key": None}]


async def _wait(event: asyncio.Event, seconds: float) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
