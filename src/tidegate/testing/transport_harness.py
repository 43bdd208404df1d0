"""The harness shared by the transport contract checks."""

from __future__ import annotations

import asyncio
import reprlib
import time
from collections.abc import Awaitable, Callable
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import msgspec

from tidegate._internal.clock import monotonic
from tidegate.events.consume.retry import Retry
from tidegate.events.model.envelope import Envelope
from tidegate.events.transports.base import Frame, SubscriptionSpec
from tidegate.testing.report import CheckSkipped

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from tidegate.events.transports.base import Capabilities, Transport, TransportSubscription


TransportCheck = Callable[["TransportHarness"], Awaitable[None]]
"""A contract check. Reports show its name and the first line of its docstring."""


class FrameReader:
    """A handler that records frames and can be made to fail or block.

    Attributes:
        frames: the handled frames in order, without duplicates.
        attempts: the payload and the attempt of each call.
        gave_up: the errors and frames that the transport reported as permanently failed.
        failures: the remaining number of failures to inject, by JSON payload.
        gate: calls block while it is cleared.
        running: the keys that are being handled.
        overlaps: keys with two events handled concurrently.
        subscription: what `Transport.subscribe` returned.
    """

    subscription: TransportSubscription

    def __init__(self, timeout: float) -> None:
        self.frames: list[Frame] = []
        self.attempts: list[tuple[Any, int]] = []
        self.gave_up: list[tuple[BaseException, Frame]] = []
        self.failures: dict[bytes, int] = {}
        self.gate = asyncio.Event()
        self.gate.set()
        self.running: list[str | None] = []
        self.overlaps: set[str] = set()
        self._timeout = timeout
        self._ids: set[str] = set()

    @property
    def data(self) -> list[Any]:
        """The payloads of `frames`."""
        return [msgspec.json.decode(frame.body) for frame in self.frames]

    async def __call__(self, frame: Frame, attempt: int = 1) -> None:
        """Handle a frame."""
        payload = msgspec.json.decode(frame.body)
        key = frame.envelope.key
        self.attempts.append((payload, attempt))
        if key is not None and key in self.running:
            self.overlaps.add(key)
        self.running.append(key)
        try:
            await asyncio.sleep(0)
            await self.gate.wait()
            if self.failures.get(frame.body, 0) > 0:
                self.failures[frame.body] -= 1
                raise OSError("failure injected by the check")
        finally:
            self.running.remove(key)
        if frame.envelope.id not in self._ids:
            self._ids.add(frame.envelope.id)
            self.frames.append(frame)

    async def drip(self) -> None:
        """Release blocked calls one by one, more slowly than events can arrive."""
        while True:
            for _ in range(8):
                await asyncio.sleep(0)
            self.gate.set()
            self.gate.clear()

    def note(self, error: BaseException, frame: Frame) -> None:
        """Record a permanently failed frame."""
        self.gave_up.append((error, frame))

    async def until(self, condition: Callable[[], object], what: str) -> None:
        """Poll until ``condition`` holds, or raise `TimeoutError`."""
        deadline = monotonic() + self._timeout
        while not condition():
            if monotonic() > deadline:
                came = reprlib.repr(self.data)
                raise TimeoutError(f"not within {self._timeout:g} s: {what}; received {came}")
            await asyncio.sleep(0.002)

    async def got(self, count: int) -> list[Any]:
        """Wait for ``count`` events and return their payloads."""
        await self.until(lambda: len(self.frames) >= count, f"{count} events")
        return self.data


class TransportHarness:
    """Creates transports and unique event types for the checks.

    Args:
        make_transport: returns a fresh transport, not yet started.
        capabilities: the expected capabilities.
        timeout: seconds to wait for an expected condition.
    """

    def __init__(
        self, make_transport: Callable[[], Transport], capabilities: Capabilities, timeout: float
    ) -> None:
        self.make = make_transport
        self.capabilities = capabilities
        self.timeout = timeout
        # Names are unique per run, so data left in a durable store does not interfere.
        self._run = f"check.{time.time_ns():x}"
        self._serial = 0

    def new_type(self) -> str:
        """Return an unused event type."""
        self._serial += 1
        return f"{self._run}.{self._serial}"

    def frame(self, event_type: str, data: Any, *, key: str | None = None, **more: Any) -> Frame:
        """Return a frame with a unique id."""
        self._serial += 1
        now = datetime.now(UTC)
        envelope: Envelope[Any] = Envelope(
            id=f"{self._run}.{self._serial}",
            type=event_type,
            occurred_at=more.pop("occurred_at", now),
            published_at=now,
            key=key,
            payload=data,
            **more,
        )
        return Frame(envelope, msgspec.json.encode(data))

    @asynccontextmanager
    async def started(self) -> AsyncIterator[Transport]:
        """Run a fresh transport."""
        transport = self.make()
        try:
            await transport.start()
            yield transport
        finally:
            await transport.stop(self.timeout)

    async def subscribe(
        self,
        transport: Transport,
        pattern: str,
        *,
        group: str = "check",
        concurrency: int = 1,
        attempts: int = 3,
    ) -> FrameReader:
        """Subscribe a reader with fast retries. Skips the check for a publish-only transport."""
        if self.capabilities.publish_only:
            raise CheckSkipped("the transport only publishes")
        reader = FrameReader(self.timeout)
        spec = SubscriptionSpec(
            pattern=pattern,
            gave_up=reader.note,
            name="reader",
            group=group,
            concurrency=concurrency,
            retry=Retry(attempts=attempts, base=0.01),
        )
        reader.subscription = await transport.subscribe(spec, reader)
        return reader

    async def publish(self, transport: Transport, *frames: Frame) -> None:
        """Publish frames and assert that all are accepted."""
        answers = list(await transport.publish(frames))
        assert answers == [None] * len(frames), (
            f"the transport did not accept all frames: {answers}"
        )
