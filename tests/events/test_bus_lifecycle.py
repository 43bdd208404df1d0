"""Starting and stopping the bus, its subscriptions and its handlers."""

import asyncio
import contextlib
import subprocess
import sys
import threading
import time
from contextvars import ContextVar

import msgspec
import pytest

from tests.events.bus_doubles import NeverPublishes, Recorded, Sink, Stored
from tests.events.support import UserCreated
from tests.support.servers import eventually
from tidegate.errors import (
    BusAlreadyStarted,
    BusNotStarted,
    BusStopped,
    EventBusError,
    HandlerCrashed,
    QueueFull,
    ShutdownTimeout,
)
from tidegate.events import (
    Envelope,
    EventBus,
    RawEvent,
    Retry,
    Route,
    event,
)
from tidegate.events.transports import MemoryTransport


class Fatal(BaseException):
    pass


class FailsToStop(Stored):
    async def stop(self, timeout):  # noqa: ASYNC109
        raise ConnectionError("away")


class Speechless(Exception):
    def __str__(self):
        return self.text


class Broken(Retry, frozen=True):
    def delay(self, error, attempt, random):
        raise ZeroDivisionError


class Slow(Stored):
    """Blocks in the given steps until its gate opens, like a slow remote transport."""

    def __init__(self, *steps):
        super().__init__()
        self.steps = steps
        self.begun = asyncio.Event()
        self.gate = asyncio.Event()

    async def step(self, name):
        if name in self.steps:
            self.begun.set()
            await self.gate.wait()

    async def start(self):
        await self.step("start")
        await super().start()

    async def subscribe(self, spec, deliver):
        if spec.pattern == "refused":
            raise ConnectionError
        await self.step("subscribe")
        return await super().subscribe(spec, deliver)


async def test_stop_deadline_cancels_handlers():
    sink, cancelled = Sink(), asyncio.Event()
    bus = EventBus(error_sink=sink)

    @bus.on(UserCreated)
    async def waits_for_ever(evt):
        try:
            await asyncio.sleep(3600)
        except asyncio.CancelledError:
            cancelled.set()
            raise

    await bus.start()
    await bus.publish(UserCreated("7"))
    await asyncio.sleep(0)
    with pytest.raises(ShutdownTimeout, match="waits_for_ever"):
        await asyncio.wait_for(bus.stop(0.05), 10)
    assert cancelled.is_set()
    assert sink.kinds == [ShutdownTimeout]
    assert sink[0][1].payload == UserCreated("7")


async def test_undecodable_event_does_not_hide_others():
    @event("odd.made")
    class Odd(msgspec.Struct):
        which: UserCreated | Envelope  # msgspec cannot tell them apart

    sink, begun = Sink(), asyncio.Event()
    bus = EventBus(error_sink=sink)

    @bus.on("odd.*")
    async def handler(evt):
        begun.set()
        await asyncio.sleep(3600)

    await bus.start()
    await bus.publish(RawEvent("odd.one"))
    await begun.wait()
    for event_type in ("odd.made", "odd.two", "odd.made", "odd.three"):
        await bus.publish(RawEvent(event_type, {"which": 1}))
    with pytest.raises(ShutdownTimeout):
        await bus.stop(0.01)
    told = sorted(envelope.type for _, envelope in sink)
    assert told == ["odd.made", "odd.made", "odd.one", "odd.three", "odd.two"]


async def test_calls_after_stop_raise():
    bus = EventBus()
    async with bus:
        pass
    with pytest.raises(BusStopped):
        await bus.publish(UserCreated("7"))
    with pytest.raises(BusStopped):
        bus.subscribe(UserCreated, lambda: None)
    await bus.stop()


def test_a_bus_restarts_in_another_event_loop_with_its_subscriptions():
    bus, seen = EventBus(), []
    subscription = bus.subscribe("user.*", lambda event: seen.append(event))  # noqa: PLW0108

    async def run(name):
        async with bus:
            await subscription.ready()
            await bus.subscribe("other", lambda: None).ready()
            await bus.publish(UserCreated(name), background=True)

    for name in "ab":
        asyncio.run(run(name))
    assert seen == [UserCreated("a"), UserCreated("b")]


async def test_many_idle_subscriptions_do_not_delay_stop():
    bus = EventBus()
    for _ in range(200):
        bus.subscribe(UserCreated, lambda: None)
    await bus.start()
    async with asyncio.timeout(5):
        await bus.stop(3600)


async def test_early_subscription_can_unsubscribe_after_start():
    bus = EventBus()
    early, never = Recorded(bus), Recorded(bus)
    await never.subscription.unsubscribe()
    async with bus:
        await early.subscription.ready()
        await early.subscription.unsubscribe()
        await bus.publish(UserCreated("7"))
    assert early == never == []


async def test_a_handler_may_end_its_own_subscription():
    bus, seen = EventBus(error_sink=Sink()), []

    async def once(evt):
        seen.append(evt.user_id)
        await subscription.unsubscribe()

    subscription = bus.subscribe(UserCreated, once)
    async with bus:
        await bus.publish(UserCreated("1"))
        await bus.publish(UserCreated("2"))
    assert seen == ["1"]


@pytest.mark.parametrize(
    "raised",
    [ValueError("no"), SystemExit(1), asyncio.CancelledError(), BaseExceptionGroup("", [Fatal()])],
)
async def test_worker_survives_any_handler_exception(raised):
    sink = Sink()
    bus, seen = EventBus(error_sink=sink), []

    @bus.on(UserCreated)
    async def handler(evt):
        if evt.user_id == "1":
            raise raised
        seen.append(evt.user_id)

    async with bus:
        await bus.publish(UserCreated("1"))
        await bus.publish(UserCreated("2"))
    assert seen == ["2"]
    assert sink.kinds == [HandlerCrashed]
    assert sink[0][0].__cause__ is raised


async def test_worker_survives_without_recover_middleware():
    sink = Sink()
    config = {"events": {"middleware": {"recover": False}}}
    bus = EventBus.from_config(config, error_sink=sink)

    @bus.on(UserCreated)
    async def handler(evt):
        raise Fatal if evt.user_id == "1" else KeyError

    async with bus:
        await bus.publish_batch([UserCreated("1"), UserCreated("2")])
    assert sink.kinds == [Fatal, KeyError]


@pytest.mark.parametrize("recover", [True, False])
@pytest.mark.parametrize("concurrency", [1, 2])
@pytest.mark.parametrize("retry", [Broken(), Retry(2, base=0), Retry(base=3600)])
async def test_failing_error_sink_loses_no_event(retry, concurrency, recover):
    def sink(error, envelope):
        told.append(envelope.payload.email)
        pytest.fail("the sink failed too")

    config, told = {"events": {"middleware": {"recover": recover}}}, []
    bus = EventBus.from_config(config, error_sink=sink)

    @bus.on(UserCreated, concurrency=concurrency, retry=retry)
    async def handler():
        raise Speechless

    async with bus:
        for number in range(6):
            await bus.publish(UserCreated(str(number % 2), str(number)))
    assert sorted(told) == list("012345")


async def test_a_bus_is_started_once():
    bus = EventBus()
    with pytest.raises(BusNotStarted):
        await bus.publish(UserCreated("7"))
    with pytest.raises(BusNotStarted):
        bus.publish_sync(UserCreated("7"))
    await bus.stop()
    async with bus:
        with pytest.raises(BusAlreadyStarted):
            await bus.start()


async def test_failed_start_rolls_back_and_can_retry():
    class Moody(Stored):
        async def start(self):
            self.calls.append("start")
            if len(self.calls) == 1:
                raise ConnectionError
            await super().start()

        async def stop(self, timeout):  # noqa: ASYNC109
            self.calls.append("stop")
            await super().stop(timeout)

    moody = Moody()
    bus = EventBus(transports=[moody])
    seen = Recorded(bus)
    with pytest.raises(ConnectionError):
        await bus.start()
    assert moody.calls == ["start", "stop"]
    with pytest.raises(BusNotStarted):
        await bus.publish(UserCreated("7"))
    async with bus:
        await seen.subscription.ready()
        await bus.publish(UserCreated("7"))
    assert seen == [UserCreated("7")]


async def test_a_subscription_after_the_start_receives_the_next_event():
    async with EventBus() as bus:
        first = Recorded(bus)
        await bus.publish(UserCreated("1"))
        await first.subscription.ready()
        second = Recorded(bus, "user.*")
        await bus.publish_batch([UserCreated("2")])
    assert (first, second) == ([UserCreated("1"), UserCreated("2")], [UserCreated("2")])


async def test_handler_does_not_inherit_subscriber_context():
    async def handler(name):
        seen.append((name, request.get()))

    async def serve():
        request.set("secret")
        await bus.subscribe("late", handler).ready()

    request, seen = ContextVar("request", default="none"), []
    bus = EventBus()
    bus.subscribe("early", handler)
    async with bus:
        await asyncio.create_task(serve())
        for name in ("early", "late"):
            await bus.publish(RawEvent(name, name))
    assert sorted(seen) == [("early", "none"), ("late", "none")]


async def test_ready_raises_late_subscribe_errors(caplog):
    async with EventBus(transports=[Slow()], routes=[Route("*", ["stored"])]) as bus:
        subscription = bus.subscribe("refused", lambda: None)
        with pytest.raises(ConnectionError):
            await subscription.ready()
    assert "could not be subscribed" in caplog.text


async def test_ready_raises_when_bus_stops():
    slow = Slow("subscribe")
    async with EventBus(transports=[slow], routes=[Route("user.*", ["stored"])]) as bus:
        far = bus.subscribe(UserCreated, lambda: None)
        await slow.begun.wait()
        near = bus.subscribe("a", lambda: None)
    for subscription in (far, near):
        with pytest.raises(BusStopped):
            await asyncio.wait_for(subscription.ready(), 10)


async def test_ready_waits_through_a_failed_start():
    slow = Slow("start", "subscribe")
    bus = EventBus(transports=[slow], routes=[Route("*", ["stored"])])
    good = bus.subscribe("good", lambda: None)
    bad = bus.subscribe("refused", lambda: None)
    waiting = asyncio.create_task(good.ready())
    starting = asyncio.create_task(bus.start())
    await slow.begun.wait()
    assert not waiting.done()
    slow.gate.set()
    for failed in (starting, waiting, good.ready(), bad.ready()):
        with pytest.raises(ConnectionError):
            await asyncio.wait_for(failed, 10)

    await bad.unsubscribe()
    slow.gate.clear()
    starting = asyncio.create_task(bus.start())
    waiting = asyncio.create_task(good.ready())
    await asyncio.sleep(0.01)
    assert not waiting.done()
    starting.cancel()
    with pytest.raises(BusNotStarted):
        await asyncio.wait_for(waiting, 10)

    slow.gate.set()
    async with bus:
        await asyncio.wait_for(good.ready(), 10)


@pytest.mark.parametrize("step", ["start", "subscribe"])
async def test_stop_during_start_rolls_back(step):
    slow = Slow(step)
    bus = EventBus(transports=[slow], routes=[Route("*", ["stored"])])
    subscription = bus.subscribe(UserCreated, lambda: None)
    starting = asyncio.create_task(bus.start())
    await slow.begun.wait()
    await asyncio.gather(bus.stop(), bus.stop())
    with pytest.raises(BusStopped):
        await starting
    for call in (subscription.ready, lambda: bus.publish(UserCreated("7"))):
        with pytest.raises(BusStopped):
            await asyncio.wait_for(call(), 10)


async def test_stop_racing_start_completion_wins():
    for slept in range(10):
        slow = Slow("start")
        bus = EventBus(transports=[slow])
        starting = asyncio.create_task(bus.start())
        await slow.begun.wait()
        slow.gate.set()
        for _ in range(slept):
            await asyncio.sleep(0)
        await bus.stop()
        with contextlib.suppress(BusStopped):
            await starting
        with pytest.raises(BusStopped):
            await bus.publish(UserCreated("7"))


async def test_stop_during_start_rollback_wins():
    class Refuses(Slow):
        async def start(self):
            raise ConnectionError

        async def stop(self, timeout):  # noqa: ASYNC109
            await self.step("stop")

    slow = Refuses("stop")
    bus = EventBus(transports=[slow])
    starting = asyncio.create_task(bus.start())
    await slow.begun.wait()
    await bus.stop()
    with pytest.raises(BusStopped) as caught:
        await starting
    assert isinstance(caught.value.__cause__, ConnectionError)


async def test_cancelled_start_stays_cancelled_despite_stop():
    slow = Slow("start")
    bus = EventBus(transports=[slow])
    starting = asyncio.create_task(bus.start())
    await slow.begun.wait()
    starting.cancel()
    await bus.stop()
    with pytest.raises(asyncio.CancelledError):
        await starting
    with pytest.raises(BusStopped):
        await bus.publish(UserCreated("7"))


@pytest.mark.slow
async def test_stuck_start_does_not_block_stop():
    class Deaf(Slow):
        async def start(self):
            while not self.gate.is_set():
                with contextlib.suppress(asyncio.CancelledError):
                    await self.step("start")

    deaf = Deaf("start")
    bus = EventBus(transports=[deaf])
    starting = asyncio.create_task(bus.start())
    await deaf.begun.wait()
    with pytest.raises(ShutdownTimeout, match="the start of a transport"):
        await bus.stop(0)
    deaf.gate.set()
    with pytest.raises(BusStopped):
        await starting


@pytest.mark.slow
async def test_a_thread_may_subscribe():
    async with EventBus() as bus:
        seen = await asyncio.to_thread(Recorded, bus)
        await seen.subscription.ready()
        await bus.publish(UserCreated("7"))
    assert len(seen) == 1


@pytest.mark.slow
def test_handler_thread_does_not_block_process_exit():
    code = """
import asyncio, time
from tidegate.errors import ShutdownTimeout
from tidegate.events import EventBus, RawEvent
async def main():
    bus = EventBus(error_sink=lambda *_: None)
    bus.subscribe("a", lambda: time.sleep(3600))
    await bus.start()
    await bus.publish(RawEvent("a"))
    await asyncio.sleep(0.05)
    try:
        await bus.stop(0.05)
    except ShutdownTimeout as error:
        print(error.handlers)
asyncio.run(main())
"""
    done = subprocess.run(
        [sys.executable, "-c", code], check=True, timeout=30, capture_output=True, text=True
    )
    assert "lambda" in done.stdout


async def test_stop_can_be_repeated_after_an_invalid_call():
    bus = EventBus()
    await bus.start()
    with pytest.raises(TypeError):
        await bus.stop("10s")
    async with asyncio.timeout(10):
        await bus.stop()


async def test_stop_reports_all_errors():
    class Hangs(Stored):
        async def stop(self, timeout):  # noqa: ASYNC109
            await asyncio.sleep(3600)

    bus = EventBus(transports=[FailsToStop("a"), Hangs("b")])
    await bus.start()
    with pytest.raises(ExceptionGroup) as caught:
        await bus.stop(0.01)
    assert [type(error) for error in caught.value.exceptions] == [ShutdownTimeout, ConnectionError]


async def test_a_handler_that_blocks_the_event_loop_as_it_is_cancelled_is_named():
    bus, begun = EventBus(error_sink=Sink()), asyncio.Event()

    @bus.on(UserCreated)
    async def blocking(evt):
        begun.set()
        try:
            await asyncio.sleep(3600)
        finally:
            time.sleep(0.5)  # noqa: ASYNC251 - longer than a stop may take beyond its time

    await bus.start()
    await bus.publish(UserCreated("7"))
    await begun.wait()
    with pytest.raises(ShutdownTimeout) as caught:
        await bus.stop(0.01)
    assert [handler_name.rpartition(".")[2] for handler_name in caught.value.handlers] == [
        "blocking"
    ]


async def test_cancelled_error_from_transport_stop_is_isolated():
    class Polling(Stored):
        async def start(self):
            self.task = asyncio.create_task(asyncio.sleep(3600))
            await asyncio.sleep(0)

        async def stop(self, timeout):  # noqa: ASYNC109
            self.task.cancel()
            await self.task

    bus, seen = EventBus(transports=[Polling(publish_only=True)]), []

    @bus.on("order.paid")
    async def handler(evt):
        await asyncio.sleep(0)
        seen.append(evt)

    await bus.start()
    await bus.publish(RawEvent("order.paid", 1))
    with pytest.raises(EventBusError, match="the stop of stored raised CancelledError"):
        await bus.stop()
    assert seen == [1]
    await bus.stop()


async def test_cancelled_stop_reports_unhandled_events():
    sink, cancelled = Sink(), []
    bus = EventBus(error_sink=sink)

    @bus.on(UserCreated)
    async def handler(evt):
        try:
            await asyncio.sleep(3600)
        except asyncio.CancelledError:
            cancelled.append(evt.user_id)
            raise

    await bus.start()
    for number in "123":
        await bus.publish(UserCreated(number))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(bus.stop(3600), 0.05)
    assert cancelled == ["1"]
    assert sorted(envelope.payload.user_id for _, envelope in sink) == ["1", "2", "3"]


async def test_early_cancelled_stop_reports_pending_events():
    sink = Sink()
    bus = EventBus(
        transports=[NeverPublishes()], routes=[Route("slow", ["stored"])], error_sink=sink
    )
    begun = asyncio.Event()

    async def hang():
        begun.set()
        await asyncio.sleep(3600)

    bus.subscribe("quick", hang)
    await bus.start()
    await bus.publish(RawEvent("quick"))
    await bus.publish(RawEvent("slow"), background=True)
    stopping = asyncio.create_task(bus.stop(3600))
    await asyncio.sleep(0)  # starts the task
    await asyncio.wait_for(begun.wait(), 60)
    stopping.cancel()
    with pytest.raises(asyncio.CancelledError):
        await stopping
    assert sorted(envelope.type for _, envelope in sink) == ["quick", "slow"]


async def test_stop_from_a_handler_explains_the_deadlock():
    sink, begun, go = Sink(), asyncio.Event(), asyncio.Event()
    bus, stops = EventBus(error_sink=sink), []

    @bus.on(UserCreated, concurrency=2)
    async def handler(evt):
        if evt.user_id == "late":
            begun.set()
            await go.wait()
        if evt.user_id != "task":
            await bus.stop(3600)
        stops.append(asyncio.create_task(bus.stop(3600)))

    await bus.start()
    await bus.publish(UserCreated("late"))
    await begun.wait()
    await bus.publish(UserCreated("early"))
    await bus.publish(UserCreated("task"))
    await eventually(lambda: stops)
    go.set()
    await stops[0]
    assert ["bus.stop(), which waits for the handler" in str(error) for error, _ in sink] == [
        True
    ] * 2
    with pytest.raises(BusStopped):
        await bus.publish(UserCreated("7"))


@pytest.mark.parametrize("background", [False, True])
@pytest.mark.parametrize("late", [False, True])
async def test_follow_up_events_are_handled_during_stop(background, late):
    async def handler(evt, envelope: Envelope):
        seen.append(evt)
        await asyncio.sleep(0.001)
        if evt < 20:
            # By turns through two transports, neither of which has anything to do meanwhile.
            following = "odd" if envelope.type == "even" else "even"
            await bus.publish(RawEvent(following, evt + 1), key="a", background=background)

    seen, sink = [], Sink()
    second = MemoryTransport(name="second")
    bus = EventBus(transports=[second], routes=[Route("odd", ["second"])], error_sink=sink)
    bus.subscribe("odd", handler)
    if not late:
        bus.subscribe("even", handler)
    async with bus:
        if late:
            await bus.subscribe("even", handler).ready()
        await bus.publish(RawEvent("even", 0))
        stopping = asyncio.create_task(bus.stop())
        await eventually(lambda: len(seen) > 3)
        for options in ({}, {"background": True}):
            with pytest.raises(BusStopped):
                await bus.publish(RawEvent("even", 99), **options)
        await stopping
    assert seen == list(range(21))
    assert not sink


async def test_a_plain_function_may_publish_during_a_stop():
    def handler(evt):
        assert threading.current_thread().name.startswith("tidegate-handler")
        seen.append(evt)
        if evt < 5:
            bus.publish_sync(RawEvent("a", evt + 1))

    bus, seen = EventBus(), []
    bus.subscribe("a", handler)
    async with bus:
        await bus.publish(RawEvent("a", 0))
    assert seen == list(range(6))


@pytest.mark.parametrize("background", [False, True])
async def test_endless_follow_ups_do_not_block_stop(background):
    async def handler(evt):
        try:
            await asyncio.sleep(0)
        finally:  # also as it is cancelled
            for number in (evt * 2 + 1, evt * 2 + 2):
                try:
                    await bus.publish(RawEvent("a", number), background=background)
                except BusStopped, QueueFull:
                    refused.append(number)
                else:
                    accepted.append(number)
        handled.append(evt)

    sink, handled, accepted, refused = Sink(), [], [0], []
    config = {"events": {"transports": {"memory": {"queue_size": 10}}}}
    bus = EventBus.from_config(config, error_sink=sink)
    bus.subscribe("a", handler)
    await bus.start()
    await bus.publish(RawEvent("a", 0))
    with contextlib.suppress(ShutdownTimeout):
        await asyncio.wait_for(bus.stop(0.05), 10)
    ends = handled + [envelope.payload for _, envelope in sink]
    assert len(ends) == len(set(ends))
    assert set(accepted) <= set(ends)
    assert not set(refused) & set(ends)


async def test_body_exception_takes_precedence_over_stop_error():
    async def use(bus):
        async with bus:
            raise KeyError

    with pytest.raises(KeyError) as caught:
        await use(EventBus(transports=[FailsToStop()]))
    assert "away" in caught.value.__notes__[0]


async def test_a_second_stop_waits_for_the_first():
    bus, gate = EventBus(), asyncio.Event()

    @bus.on(UserCreated)
    async def handler():
        await gate.wait()

    await bus.start()
    await bus.publish(UserCreated("7"))
    both = [asyncio.create_task(bus.stop()) for _ in range(2)]
    await asyncio.sleep(0.01)
    assert not any(task.done() for task in both)
    gate.set()
    await asyncio.gather(*both)
