"""The harness and assertions shared by the broker contract checks."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

from tidegate._internal.annotations import read_signature
from tidegate.gateway.brokers.base import HistoryPolicy, PublishRequest, PublishResult
from tidegate.testing.report import CheckSkipped
from tidegate.testing.sinks import RecordingSink

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Coroutine, Iterable, Sequence

    from tidegate.gateway.brokers.base import (
        Broker,
        BrokerSink,
        HistoryPage,
        Publication,
        PublishError,
    )
    from tidegate.testing.clocks import ManualClock
    from tidegate.testing.faults import BrokerFaults


Check = Callable[["BrokerHarness"], Awaitable[None]]
"""A contract check. Reports show its name and the first line of its docstring."""


class BrokerHarness:
    """Creates brokers and unique channel names for the checks.

    Args:
        make_broker: returns a new broker.
        faults: injects faults into the broker's store.
        seed: seeds `rng`.
        timeout: seconds to wait for an expected condition.
        clock: passed to ``make_broker``; ``None`` if brokers use their own clock.
    """

    def __init__(
        self,
        make_broker: Callable[..., Broker],
        *,
        faults: BrokerFaults | None,
        seed: int,
        timeout: float,
        clock: ManualClock | None = None,
    ) -> None:
        self._make_broker = make_broker
        self._faults = faults
        self.timeout = timeout
        self.rng = random.Random(seed)  # noqa: S311 - nothing secret
        # Names are unique per run, so data left in a durable store does not interfere.
        self._run = f"{time.time_ns():x}"
        self._serial = 0
        self.clock = clock
        self._tasks: list[asyncio.Task[Any]] = []

    def spawn[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task that is cancelled when a broker of this check stops."""
        task = asyncio.create_task(work)
        self._tasks.append(task)
        return task

    async def cancel_tasks(self) -> None:
        """Cancel the tasks that a failed check left, and discard their further errors."""
        tasks = self._tasks
        self._tasks = []
        for task in tasks:
            task.cancel()
            task.add_done_callback(lambda done: done.cancelled() or done.exception())
        if running := [task for task in tasks if not task.done()]:
            await asyncio.wait(running, timeout=self.timeout)

    def channel(self) -> str:
        """Return an unused channel name."""
        self._serial += 1
        return f"check:{self._run}.{self._serial}"

    def channels(self, count: int) -> list[str]:
        """Return unused channel names."""
        return [self.channel() for _ in range(count)]

    def make(self) -> Broker:
        """Return a fresh broker, not yet started."""
        if self.clock is None:
            return self._make_broker()
        return self._make_broker(clock=self.clock)

    @asynccontextmanager
    async def started(self, sink: BrokerSink) -> AsyncIterator[Broker]:
        """Run a fresh broker."""
        broker = self.make()
        try:
            await broker.start(sink)
            yield broker
        finally:
            try:
                await self.cancel_tasks()
            finally:
                await broker.stop()

    @asynccontextmanager
    async def broker(self) -> AsyncIterator[tuple[Broker, RecordingSink]]:
        """Run a new broker with a `RecordingSink`."""
        sink = RecordingSink()
        async with self.started(sink) as broker:
            yield broker, sink

    @property
    def faults(self) -> BrokerFaults:
        """The fault injector. Raises `CheckSkipped` if there is none."""
        if self._faults is None:
            raise CheckSkipped("no faults were given")
        return self._faults

    def need_durable(self) -> None:
        """Skip the check unless the broker is durable."""
        if not self.make().capabilities.durable:
            raise CheckSkipped("the broker is not durable")

    def need_shared(self) -> None:
        """Skip the check unless several brokers can share a store."""
        if not self.make().capabilities.shared:
            raise CheckSkipped("the broker is not shared")

    def need_clock(self) -> ManualClock:
        """Return the manual clock, or skip the check if brokers use their own."""
        if self.clock is None:
            raise CheckSkipped("make_broker takes no clock")
        return self.clock

    async def pass_time(self, seconds: float) -> None:
        """Advance the manual clock, or sleep if there is none."""
        if self.clock is not None:
            self.clock.advance(seconds)
        else:
            await asyncio.sleep(seconds)

    async def eventually(self, condition: Callable[[], Awaitable[object]], what: str) -> None:
        """Poll ``condition``. After `timeout` seconds, raise an `AssertionError` with ``what``."""
        now = asyncio.get_running_loop().time
        deadline = now() + self.timeout
        while not await condition():
            assert now() < deadline, f"not within {self.timeout:g} s: {what}"
            await asyncio.sleep(0.01)

    async def until_delivered(
        self, sink: RecordingSink, channel: str, results: Iterable[PublishResult], what: str
    ) -> None:
        """Wait up to `timeout` seconds until the sink has these events, in any order."""
        wanted = {result.position for result in results}
        await sink.until(
            lambda: wanted <= {event.position for event in sink.of(channel)}, self.timeout, what
        )


def takes_clock(make_broker: Callable[..., Broker]) -> bool:
    """Return whether the factory accepts a ``clock`` argument."""
    try:
        parameters = read_signature(make_broker).parameters.values()
    except TypeError, ValueError:
        return False
    return any(
        parameter.kind is parameter.VAR_KEYWORD
        or (parameter.name == "clock" and parameter.kind is not parameter.POSITIONAL_ONLY)
        for parameter in parameters
    )


def requests_for(
    channel: str, texts: Iterable[object], *, size: int = 1000, ttl: float = 3600.0, **more: Any
) -> list[PublishRequest]:
    """Build one request per item of ``texts``, each with the fields in ``more``."""
    policy = HistoryPolicy(size=size, ttl=ttl, idempotency_ttl=more.pop("idempotency_ttl", 3600.0))
    return [
        PublishRequest(
            channel=channel,
            type="checked",
            payload=b'{"data":"%s","_meta":{}}' % str(text).encode(),
            policy=policy,
            **more,
        )
        for text in texts
    ]


def stored(
    results: Sequence[PublishResult | PublishError], many: int | None = None
) -> list[PublishResult]:
    """Assert that all publishes succeeded and, if given, that there are ``many`` results."""
    found: list[PublishResult] = []
    for result in results:
        assert isinstance(result, PublishResult), f"a publish failed: {result}"
        found.append(result)
    assert many is None or len(found) == many, f"{len(found)} results for {many} requests"
    return found


def assert_linked(
    publications: Sequence[Publication], *, prev: str | None = None, epoch: str | None = None
) -> None:
    """Assert that events, oldest first, link by ``prev``, share an epoch and ascend.

    If given, ``prev`` is the expected position before the first event and ``epoch`` the expected
    epoch.
    """
    for index, event in enumerate(publications):
        if prev is not None:
            assert event.prev == prev, (
                f"event {index} at {event.position} has prev {event.prev!r}, expected {prev!r}"
            )
        assert event.prev < event.position, f"{event.position} sorts before its prev {event.prev}"
        epoch = event.epoch if epoch is None else epoch
        assert event.epoch == epoch, f"{event.position} has epoch {event.epoch}, not {epoch}"
        prev = event.position


def linked_from(
    delivered: Iterable[Publication], epoch: str, position: str, head: str
) -> list[Publication] | None:
    """Return the chain of events after ``position`` up to ``head``, or ``None`` if it has a gap.

    ``delivered`` may be unordered and may contain duplicates and unrelated events.
    """
    following = {event.prev: event for event in delivered if event.epoch == epoch}
    chain: list[Publication] = []
    while position != head:
        event = following.get(position)
        if event is None:
            return None
        chain.append(event)
        position = event.position
    return chain


async def read_all(broker: Broker, channel: str, *, limit: int = 1000) -> list[HistoryPage]:
    """Read a channel's history page by page, oldest first."""
    pages: list[HistoryPage] = []
    after: str | None = None
    while True:
        page = await broker.history(channel, after=after, limit=limit)
        pages.append(page)
        if page.complete:
            return pages
        assert page.publications, "an empty page must be complete"
        after = page.publications[-1].position
