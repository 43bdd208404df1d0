"""Drives a run's generator and writes its events to the broker."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Any, Final

from tidegate.errors import BrokerUnavailable, InvalidEvent, RunFailed
from tidegate.gateway.brokers.base import PublishError
from tidegate.runs.log import END, FINAL_TYPES, HEARTBEAT, final_event
from tidegate.runs.reader import INTERRUPTED, history_lost
from tidegate.sessions.run import event_of

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from tidegate.gateway.brokers.base import PublishRequest
    from tidegate.runs.log import RunLog

__all__ = ["CLEANUP_SECONDS", "Producer", "close_source"]

CLEANUP_SECONDS: Final = 5.0

_log = logging.getLogger("tidegate.runs")

_MAX_PENDING: Final = 64
_EVENT_OVERHEAD: Final = 200
_RETRY_SECONDS: Final = 0.2


async def close_source(source: object) -> None:
    """Close an async iterator that supports it."""
    if hasattr(source, "aclose"):
        await source.aclose()


class Producer:
    """One run on this node, whose record 0 is already stored.

    The generator has its own task, so events that it yields during a write form the next batch.

    Attributes:
        task: the writer. It owns the generator's task.
    """

    def __init__(
        self, log: RunLog, channel: str, source: AsyncIterator[Any], *, max_bytes: int
    ) -> None:
        self._log = log
        self._channel = channel
        self._max_bytes = max_bytes
        self._version = 0
        self._ended = False
        self._pending: list[PublishRequest] = []
        self._has_pending = asyncio.Event()
        self._has_room = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._started_at = self._written_at = self._loop.time()
        self._generator: asyncio.Task[None] | None = None
        self.task = self._loop.create_task(self._run(source))

    def tick(self, now: float, *, timeout: float, producer_timeout: float) -> None:
        """Enforce the deadlines, and write a heartbeat if the generator is silent."""
        silence = now - self._written_at
        if self._pending and silence > producer_timeout and not self.task.cancelling():
            _log.error(
                "cancelling %s: the broker stored nothing for %.0f s", self._channel, silence
            )
            self.task.cancel()
        elif now - self._started_at > timeout:
            self.end(RunFailed("timeout", f"the run exceeded its timeout of {timeout:g} s"))
        elif not (self._pending or self._ended) and silence > producer_timeout / 20:
            # Time in which the event loop was blocked does not count against the broker.
            self._written_at = now
            self._queue(self._log.encode(self._channel, self._version + 1, HEARTBEAT))

    def end(self, failure: RunFailed | None) -> None:
        """Queue the final record and cancel the generator. The first outcome wins."""
        if not self._ended:
            event_type, data = final_event(failure)
            self._queue(
                self._log.encode(self._channel, END, event_type, data | {"last": self._version})
            )
            self._cancel_generator()

    def _cancel_generator(self) -> None:
        # Only once: a second cancellation would interrupt the generator's cleanup.
        if not self._ended and self._generator is not None:
            self._generator.cancel()
        self._ended = True

    def _queue(self, request: PublishRequest) -> None:
        self._version += 1
        self._pending.append(request)
        self._has_pending.set()

    async def _run(self, source: AsyncIterator[Any]) -> None:
        generator = self._loop.create_task(self._generate(source))
        try:
            while True:
                await self._has_pending.wait()
                if await self._write_batch():
                    break
        except Exception:  # noqa: BLE001 - readers detect the missing heartbeats
            _log.exception("cannot write to %s", self._channel)
        finally:
            self._pending.clear()
            self._cancel_generator()
            await asyncio.wait([generator], timeout=CLEANUP_SECONDS)
            if generator.cancel():
                _log.warning("the generator of %s did not stop when cancelled", self._channel)

    async def _write_batch(self) -> bool:
        """Try to store the pending records. Return whether the run's final record is stored."""
        batch = self._pending[:]
        if len(batch) > 1 and batch[-1].type == "run_finished":
            batch.pop()  # Report success only after every event is confirmed.
        suppressed = False
        for result in await self._log.gateway.publish_encoded(batch):
            if not isinstance(result, PublishError):
                suppressed |= result.suppressed
            elif result.certain and result.code != "broker_unavailable":
                _log.error("the broker rejected an event of %s: %s", self._channel, result.error)
                await self._log.end(self._channel, _internal_failure())
                return True
            else:
                await asyncio.sleep(_RETRY_SECONDS)
                return False
        try:
            if suppressed and not await self._log.ends_with(self._channel, batch):
                # A retry could not fill a gap. If another node ended the run, its outcome stays.
                await self._log.end(self._channel, history_lost())
                return True
        except BrokerUnavailable:
            await asyncio.sleep(_RETRY_SECONDS)
            return False
        self._written_at = self._loop.time()
        del self._pending[: len(batch)]
        self._has_room.set()
        if not self._pending:
            self._has_pending.clear()
        return batch[-1].version == END

    async def _generate(self, source: AsyncIterator[Any]) -> None:
        # Set only now: a task cancelled before its first step would not close the source.
        self._generator = asyncio.current_task()
        failure: RunFailed | None = _internal_failure()
        try:
            try:
                if not self._ended:
                    await self._queue_all(source)
            finally:
                await close_source(source)
            failure = None
        except RunFailed as error:
            if error.code == INTERRUPTED:
                # Clients reconnect on this code, so it cannot be an outcome.
                _log.exception("the generator of %s was interrupted", self._channel)
            else:
                failure = error
        except Exception:  # noqa: BLE001 - the generator is application code
            _log.exception("the generator of %s failed", self._channel)
        finally:
            self.end(failure)

    async def _queue_all(self, source: AsyncIterator[Any]) -> None:
        size = 0
        async for item in source:
            if self._ended:
                return
            request = self._log.encode(self._channel, self._version + 1, *event_of(item))
            if request.type in FINAL_TYPES or request.type == HEARTBEAT:
                raise InvalidEvent(
                    "reserved_event_type", f"{request.type} is reserved in runs; use another type"
                )
            size += len(request.payload) + _EVENT_OVERHEAD
            if size > self._max_bytes:
                raise RunFailed(
                    "too_large", f"the run exceeded {self._max_bytes} bytes; raise max_bytes"
                )
            self._queue(request)
            while len(self._pending) >= _MAX_PENDING:
                self._has_room.clear()
                await self._has_room.wait()


def _internal_failure() -> RunFailed:
    # Exception messages can contain prompts and API keys.
    return RunFailed("internal", "the run failed; see the server log for details")
