"""The bus compared with a simple model: each accepted event is handled or reported, in order."""

import asyncio
import contextlib
from collections import Counter, defaultdict
from itertools import count

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from tests.events.support import UserCreated
from tests.support.simulation import SimulatedLoop
from tidegate.errors import BusStopped, QueueFull, ShutdownTimeout
from tidegate.events import Envelope, EventBus, Retry
from tidegate.events.transports import MemoryTransport

BEHAVIOURS = (
    *("well", "slowly", "fails", "fails once", "raises CancelledError", "cancels its task"),
    *("exits", "ignores its cancellation", "leaves", "publishes", "publishes in the background"),
)


class BusMachine(RuleBasedStateMachine):
    """Publishes, subscribes and stops in random order, in simulated time."""

    def __init__(self):
        super().__init__()
        self.loop = SimulatedLoop()
        self.subscriptions = {}
        self.serial = 0
        self.names = count()
        # For each event: how often it has to be handled or reported, and how often it was.
        self.due = Counter()
        self.done = Counter()
        # For each subscription and key: the events in the order of their first calls.
        self.begun = defaultdict(list)
        self.stopped = False

    def run(self, coroutine):
        return self.loop.run_until_complete(coroutine)

    @initialize(
        queue_size=st.integers(1, 4),
        policy=st.sampled_from(["error", "block", "drop_oldest"]),
        workers=st.integers(1, 3),
    )
    def start(self, queue_size, policy, workers):
        memory = MemoryTransport(queue_size=queue_size, full_policy=policy, publish_timeout=1)
        put, accept, put_late = memory.put, memory._accept, memory._put

        def to(frame):
            return memory._to(frame.envelope.type)

        def due(frame, subscriptions):
            # In the background it was due to be reported, had it not come so far.
            self.due[frame.envelope.payload.email] = len(subscriptions)

        def counted_put(frame):
            accepted = put(frame)
            if accepted:
                due(frame, to(frame))
            return accepted

        async def counted_accept(frame):
            refusal = await accept(frame)
            if refusal is None:
                due(frame, to(frame))
            return refusal

        def counted_late(subscriptions, frame):
            put_late(subscriptions, frame)
            due(frame, subscriptions)

        memory.put, memory._accept, memory._put = counted_put, counted_accept, counted_late
        self.bus = EventBus.from_config(
            {"events": {"async_queue_size": 3, "async_workers": workers}},
            transports=[memory],
            error_sink=lambda _, envelope: self.done.update([envelope.payload.email]),
        )
        self.run(self.bus.start())

    @rule(
        behaviour=st.sampled_from(BEHAVIOURS),
        concurrency=st.integers(1, 3),
        attempts=st.integers(1, 3),
        pattern=st.sampled_from([UserCreated, "user.*"]),
    )
    def subscribe(self, behaviour, concurrency, attempts, pattern):
        name = next(self.names), behaviour
        seen = set()

        async def handler(event, envelope: Envelope):
            first = envelope.id not in seen
            if first:
                seen.add(envelope.id)
                self.begun[name, envelope.key].append(int(event.email))
            if behaviour.startswith("publishes") and len(event.user_id) == 1:
                (number,) = self.numbers(1)
                # With a key of its own: what several handlers publish has no order.
                await self.publish_one(f"after {number}", number, "background" in behaviour)
            await self.behave(behaviour, name, first=first)
            self.done[event.email] += 1

        async def attach():
            retry = Retry(attempts=attempts, base=0.1)
            subscription = self.bus.subscribe(
                pattern, handler, concurrency=concurrency, retry=retry
            )
            await subscription.ready()
            self.subscriptions[name] = subscription

        if self.stopped:
            with pytest.raises(BusStopped):
                self.run(attach())
        else:
            self.run(attach())

    async def behave(self, behaviour, name, *, first):
        if behaviour == "slowly":
            await asyncio.sleep(0.5)
        if behaviour == "fails" or (behaviour == "fails once" and first):
            raise OSError
        if behaviour == "raises CancelledError":
            raise asyncio.CancelledError
        if behaviour == "exits":
            raise SystemExit
        if behaviour == "cancels its task":
            asyncio.current_task().cancel()
        if behaviour == "ignores its cancellation":
            try:
                await asyncio.sleep(5)
            except asyncio.CancelledError:
                await asyncio.sleep(5)
        if behaviour == "leaves" and name in self.subscriptions:
            await self.subscriptions.pop(name).unsubscribe()

    @rule(which=st.integers(0, 10))
    def unsubscribe(self, which):
        if self.subscriptions:
            name = sorted(self.subscriptions)[which % len(self.subscriptions)]
            self.run(self.subscriptions.pop(name).unsubscribe())

    @rule(key=st.sampled_from("ab"), many=st.integers(1, 8), batch=st.booleans())
    def publish(self, key, many, batch):
        async def publish():
            events = [UserCreated(key, str(number)) for number in self.numbers(many)]
            for some in [events] if batch else [[event] for event in events]:
                try:
                    await self.bus.publish_batch(some)
                except QueueFull:
                    return

        self.publishing(publish())

    @rule(key=st.sampled_from("cd"), many=st.integers(1, 8))
    def publish_in_the_background(self, key, many):
        async def publish():
            for number in self.numbers(many):
                await self.publish_one(key, number, background=True)

        self.publishing(publish())

    async def publish_one(self, key, number, background):
        event = UserCreated(key, str(number))
        if background:
            self.due[event.email] = 1
        try:
            await self.bus.publish(event, background=background)
        except BusStopped:
            if background:
                del self.due[event.email]
            raise

    def numbers(self, many):
        self.serial += many
        return range(self.serial - many, self.serial)

    def publishing(self, coroutine):
        if self.stopped:
            with pytest.raises(BusStopped):
                self.run(coroutine)
        else:
            self.run(coroutine)

    @rule(seconds=st.sampled_from([0, 0.1, 1, 10]))
    def time_passes(self, seconds):
        self.run(asyncio.sleep(seconds))

    @rule(timeout=st.sampled_from([0, 0.3, 30]))
    def stop(self, timeout):
        if self.stopped:
            return
        began = self.loop.time()
        with contextlib.suppress(ShutdownTimeout):
            self.run(self.bus.stop(timeout))
        assert self.loop.time() - began < timeout + 1
        self.stopped = True
        # Now, and not when those have ended who ignore that they were cancelled.
        assert +self.done == +self.due
        self.done = Counter()
        self.due = Counter()

    @invariant()
    def each_key_is_in_order(self):
        for numbers in self.begun.values():
            assert numbers == sorted(numbers)

    def teardown(self):
        try:
            if hasattr(self, "bus"):
                self.stop(30)
                self.run(asyncio.sleep(20))
        finally:
            self.loop.close()


TestBus = BusMachine.TestCase
TestBus.settings = settings(stateful_step_count=20)
