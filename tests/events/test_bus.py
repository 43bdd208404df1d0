"""The bus through its public API: lifecycle, publishing, threads and routes."""

import asyncio
import contextlib
import sqlite3
import subprocess
import sys
import threading
import time
from contextlib import closing
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from unittest.mock import AsyncMock

import msgspec
import pytest
from pydantic import BaseModel

from tests.events.support import UserCreated
from tests.support.servers import eventually
from tidegate.errors import (
    BackgroundQueueFull,
    BusAlreadyStarted,
    BusNotStarted,
    BusStopped,
    DelayUnsupported,
    EventBusError,
    GroupRequired,
    HandlerCrashed,
    InvalidConfig,
    InvalidEventClass,
    InvalidEventType,
    NoRouteMatched,
    PayloadTooLarge,
    QueueFull,
    ShutdownTimeout,
    SubscribeUnsupported,
    TransportNotFound,
    TxBackgroundConflict,
    TxRequired,
    UnknownPayload,
)
from tidegate.events import (
    Envelope,
    EventBus,
    Middleware,
    Permanent,
    RawEvent,
    Retry,
    Route,
    correlation_id,
    event,
)
from tidegate.events.transports import Capabilities, MemoryTransport
from tidegate.testing import run_simulated


class Sink(list):
    def __call__(self, error, envelope):
        self.append((error, envelope))

    @property
    def kinds(self):
        return [type(error) for error, _ in self]


class Recorded(list):
    """Subscribes, and holds the received events."""

    def __init__(self, bus, events=UserCreated, **options):
        async def handler(evt, envelope: Envelope):
            self.append(evt)
            self.envelopes.append(envelope)

        self.envelopes = []
        self.subscription = bus.subscribe(events, handler, **options)


class Fatal(BaseException):
    pass


class Stored(MemoryTransport):
    """A transport with other capabilities, and with a scripted result for each frame."""

    def __init__(self, name="stored", answer=None, **capabilities):
        super().__init__(name=name)
        self.promises = Capabilities(**capabilities)
        self.answer = answer
        self.calls = []
        self.transactions = []

    @property
    def capabilities(self):
        return self.promises

    async def publish(self, frames):
        self.calls.append([frame.envelope.payload for frame in frames])
        if isinstance(self.answer, Exception):
            raise self.answer
        if self.answer is not None:
            return self.answer(frames)
        return await super().publish(frames)

    async def publish_tx(self, tx, frames):
        self.transactions.append(tx)
        return [None] * len(frames)


class Outbox(Stored):
    """Writes events into the caller's database."""

    def __init__(self):
        super().__init__("outbox", transactional=True)

    async def publish_tx(self, tx, frames):
        tx.executemany("INSERT INTO outbox VALUES (?)", [(frame.body,) for frame in frames])
        return [None] * len(frames)


class NeverPublishes(Stored):
    async def publish(self, frames):
        await asyncio.sleep(3600)


class FailsToStop(Stored):
    async def stop(self, timeout):  # noqa: ASYNC109
        raise ConnectionError("away")


def connect():
    connection = sqlite3.connect(":memory:")
    connection.execute("CREATE TABLE outbox (body BLOB)")
    return connection


@pytest.fixture
def database():
    with closing(connect()) as connection:
        yield connection


async def test_handler_receives_instance_and_envelope():
    bus = EventBus.from_config({"events": {"source": "shop"}})
    seen = []

    @bus.on(UserCreated)
    async def project(evt: UserCreated, envelope: Envelope) -> None:
        seen.append((evt, envelope))

    sent = UserCreated("7")
    there = datetime(2026, 1, 2, 3, 4, 5, 678901, timezone(timedelta(hours=2)))
    async with bus:
        (result,) = await bus.publish(sent, headers={"a": "b"}, correlation_id="r1")
        await bus.publish(sent, occurred_at=there)
    assert (result.transport, result.accepted, result.error) == ("memory", True, None)
    (got, envelope), (_, dated) = seen
    assert got == sent
    assert got is not sent
    assert envelope.payload is got
    assert (envelope.type, envelope.source, envelope.key) == ("user.created", "shop", "7")
    assert (envelope.headers, envelope.correlation_id) == ({"a": "b"}, "r1")
    assert envelope.occurred_at == envelope.published_at
    assert dated.occurred_at == there
    assert (dated.occurred_at.tzinfo, dated.published_at.tzinfo) == (UTC, UTC)


@event("made.by.pydantic", key="number")
class Model(BaseModel):
    number: int


@event("made.by.dataclass", key="number")
@dataclass
class Data:
    number: int


@event("account.opened")
class OwnView(msgspec.Struct):
    name: str


@pytest.mark.parametrize(
    ("subscribed", "sent", "expected", "key"),
    [
        (Model, Model(number=7), Model(number=7), "7"),
        (Data, Data(7), Data(7), "7"),
        ("order.paid", RawEvent("order.paid", {"total": 3}), {"total": 3}, None),
        (OwnView, RawEvent("account.opened", {"name": "a", "more": 1}), OwnView("a"), None),
    ],
)
async def test_a_handler_receives_its_class_or_decoded_json(subscribed, sent, expected, key):
    async with EventBus() as bus:
        seen = Recorded(bus, subscribed)
        await bus.publish(sent)
    assert (seen, seen.envelopes[0].key) == ([expected], key)


async def test_handlers_share_no_object():
    bus, seen = EventBus(), []

    async def spoil(evt, envelope: Envelope):
        seen.append((evt.email, dict(envelope.headers)))
        evt.email = "spoilt"
        envelope.headers["spoilt"] = "1"

    bus.subscribe(UserCreated, spoil)
    bus.subscribe("user.*", spoil)
    async with bus:
        await bus.publish(UserCreated("7"))
    assert seen == [("a@example.org", {})] * 2


# Lifecycle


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


class Speechless(Exception):
    def __str__(self):
        return self.text


class Broken(Retry, frozen=True):
    def delay(self, error, attempt, random):
        raise ZeroDivisionError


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
                except (BusStopped, QueueFull):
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


# Publishing


async def test_a_dropped_event_does_not_affect_its_batch():
    class Drop(Middleware):
        def prepare(self, envelope):
            return None if envelope.payload.user_id == "2" else envelope

    bus = EventBus(middlewares=[Drop()])
    seen = Recorded(bus)
    async with bus:
        results = await bus.publish_batch([UserCreated(user_id) for user_id in "123"])
        assert await bus.publish(UserCreated("2")) == []
        await bus.publish_batch([UserCreated("2"), UserCreated("4")], background=True)
    assert [len(event_results) for event_results in results] == [1, 0, 1]
    assert [received.user_id for received in seen] == ["1", "3", "4"]


async def test_publish_returns_each_transport_result_in_order():
    first = Stored("first", ConnectionError("away"))
    second = Stored("second", lambda frames: [QueueFull("second", 1)] * len(frames))
    third, short = Stored("third"), Stored("short", lambda _: [])
    bus = EventBus(
        transports=[first, second, third, short],
        routes=[Route("user.*", ["third", "first", "second", "short"])],
    )
    async with bus:
        with pytest.raises(ConnectionError) as caught:
            await bus.publish(UserCreated("7"))
        results = caught.value.results
        assert [(result.transport, result.accepted) for result in results] == [
            ("third", True),
            ("first", False),
            ("second", False),
            ("short", False),
        ]
        assert results[1].error is caught.value
        with pytest.raises(ConnectionError) as caught:
            await bus.publish_batch([UserCreated("1"), UserCreated("2")])
        assert [len(event_results) for event_results in caught.value.results] == [4, 4]
    assert [len(call) for call in third.calls] == [1, 2]


async def test_a_hanging_transport_times_out():
    config = {"events": {"publish_timeout": 0.01, "default_transport": "stored"}}
    async with EventBus.from_config(config, transports=[NeverPublishes()]) as bus:
        with pytest.raises(TimeoutError):
            await bus.publish(UserCreated("7"))


@pytest.mark.parametrize("full_policy", ["error", "block"])
async def test_background_publish_waits_for_queue_space(full_policy):
    async def slow(evt):
        for _ in range(5):
            await asyncio.sleep(0)
        seen.append(evt)

    seen, sink = [], Sink()
    config = {"transports": {"memory": {"queue_size": 2, "full_policy": full_policy}}}
    bus = EventBus.from_config(
        {"events": config},
        transports=[MemoryTransport(name="second")],
        routes=[Route("*", ["second", "memory"])],
        error_sink=sink,
    )
    bus.subscribe("a", slow, transport="memory")
    quick = Recorded(bus, "a", transport="second")
    async with bus:
        for number in range(200):
            await bus.publish(RawEvent("a", number), key="k", background=True)
    assert not sink
    assert seen == quick == list(range(200))


@pytest.mark.parametrize("workers", [1, 4])
async def test_slow_subscriber_blocks_only_its_keys_in_background_publish(workers):
    seen, sink, gate = [], Sink(), asyncio.Event()
    memory = {"queue_size": 1}
    bus = EventBus.from_config(
        {"events": {"async_workers": workers, "transports": {"memory": memory}}}, error_sink=sink
    )

    @bus.on("slow")
    async def slow(data):
        await gate.wait()
        seen.append(data)

    quick, both = Recorded(bus, "quick"), Recorded(bus, "*")
    async with bus:
        for number in range(20):
            await bus.publish(RawEvent("slow", number), key=str(number % 7), background=True)
            await bus.publish(RawEvent("quick", number), key="q", background=True)
        await eventually(lambda: len(quick) == 20)
        assert not seen
        gate.set()
    assert not sink
    assert quick == list(range(20))
    for rest in range(7):
        assert [value for value in seen if value % 7 == rest] == list(range(rest, 20, 7))
    assert sorted(both) == sorted([*range(20)] * 2)


def test_background_publish_waits_up_to_publish_timeout():
    async def main():
        sink = Sink()
        config = {"publish_timeout": 3, "transports": {"memory": {"queue_size": 1}}}
        bus = EventBus.from_config({"events": config}, error_sink=sink)
        bus.subscribe("slow", asyncio.Event().wait)
        time = asyncio.get_running_loop().time
        await bus.start()
        began = time()
        for number in range(20):
            await bus.publish(RawEvent("slow", number), background=True)
        await eventually(lambda: len(sink) == 18)
        assert sink.kinds == [QueueFull] * 18
        assert 3 <= time() - began < 3.1
        with pytest.raises(ShutdownTimeout):
            await bus.stop(0.1)

    run_simulated(main())


async def test_custom_memory_transport_inherits_publish_timeout():
    own, patient = MemoryTransport(name="own"), MemoryTransport(name="patient", publish_timeout=9)
    EventBus.from_config({"events": {"publish_timeout": "2s"}}, transports=[own, patient])
    assert (own.publish_timeout, patient.publish_timeout) == (2, 9)


async def test_background_failure_reports_the_full_envelope():
    sink, gate = Sink(), asyncio.Event()

    class Refuses(Stored):
        async def publish(self, frames):
            await gate.wait()
            raise ConnectionError

    bus = EventBus.from_config(
        {"events": {"default_transport": "stored", "async_queue_size": 1, "async_workers": 1}},
        transports=[Refuses()],
        error_sink=sink,
    )
    async with bus:
        await bus.publish(UserCreated("1"), background=True)
        await bus.publish(UserCreated("2"), background=True)
        late = asyncio.create_task(
            bus.publish(UserCreated("3"), background=True, headers={"a": "b"})
        )
        await asyncio.sleep(0)
        gate.set()
        assert await late == []
    found = {envelope.payload.user_id: error for error, envelope in sink}
    assert [type(found[user_id]) for user_id in "123"] == [
        ConnectionError,
        ConnectionError,
        BackgroundQueueFull,
    ]
    (whole,) = [received for _, received in sink if received.payload.user_id == "3"]
    assert (whole.headers, whole.key) == ({"a": "b"}, "3")


async def test_background_publish_outlives_its_request_and_keeps_its_context():
    class Notes(Middleware):
        async def around_send(self, transport, frames, send):
            seen.append(correlation_id.get())
            return await send()

    seen = []
    async with EventBus(middlewares=[Notes()]) as bus:

        async def request():
            correlation_id.set("request-1")
            await bus.publish(UserCreated("7"), background=True)
            await asyncio.sleep(3600)

        task = asyncio.create_task(request())
        await asyncio.sleep(0)
        task.cancel()
    assert seen == ["request-1"]


async def test_invalid_tx_is_rejected():
    async with EventBus() as bus:
        with pytest.raises(
            TxRequired, match="tx is None; leave it out to publish without one"
        ) as caught:
            await bus.publish(UserCreated("7"), tx=None)
        assert caught.value.event_type == "user.created"
        with pytest.raises(TxRequired, match="only memory"):
            await bus.publish(UserCreated("7"), tx=object())
        with pytest.raises(TxBackgroundConflict):
            await bus.publish(UserCreated("7"), tx=object(), background=True)


async def test_transaction_uses_only_transactional_transports(database):
    stored = Stored(transactional=True)
    bus = EventBus(transports=[stored], routes=[Route("*", ["memory", "stored"])])
    async with bus:
        (result,) = await bus.publish(UserCreated("7"), tx=database)
        await bus.publish_batch([UserCreated("7")], tx="any object")
        with pytest.raises(TxRequired, match="the class Connection; pass a session or connection"):
            await bus.publish(UserCreated("7"), tx=sqlite3.Connection)
    assert result.transport == "stored"
    assert stored.transactions == [database, "any object"]
    assert not stored.calls


@pytest.mark.parametrize(
    "publish",
    [
        lambda bus: bus.publish(UserCreated("7")),
        lambda bus: bus.publish(UserCreated("7"), background=True),
        lambda bus: bus.publish(UserCreated("7"), tx=object()),
        lambda bus: bus.publish_batch([UserCreated("7")]),
        lambda bus: bus.publish_batch([UserCreated("7")], background=True),
    ],
)
async def test_publish_from_another_loop_suggests_publish_sync(publish):
    bus, seen = EventBus(transports=[Stored("memory", transactional=True)]), []
    bus.subscribe(UserCreated, seen.append)
    async with bus:
        with pytest.raises(BusNotStarted, match=r"another event loop.*publish_sync"):
            await asyncio.to_thread(asyncio.run, publish(bus))
        assert await asyncio.to_thread(bus.publish_sync, UserCreated("8"))
    assert seen == [UserCreated("8")]


def test_publish_from_a_later_loop_raises():
    bus = EventBus()
    asyncio.run(bus.start())
    with pytest.raises(BusNotStarted, match="another event loop"):
        asyncio.run(bus.publish(UserCreated("7")))


async def test_empty_batch_is_allowed():
    assert await EventBus().publish_batch([]) == []


async def test_batch_is_validated_before_sending():
    stored = Stored()
    async with EventBus(transports=[stored], routes=[Route("*", ["stored"])]) as bus:
        for wrong in (RawEvent("a b"), RawEvent("a", "x" * 1024 * 1024), object()):
            with pytest.raises((InvalidEventType, PayloadTooLarge, InvalidEventClass)):
                await bus.publish_batch([UserCreated("7"), wrong])
        assert not stored.calls
        await bus.publish(RawEvent("a", "x" * (1024 * 1024 - 2)))


async def test_unsupported_delay_is_rejected():
    stored = Stored()
    bus = EventBus(transports=[stored], routes=[Route("user.*", ["stored", "memory"])])
    later = datetime.now(UTC) + timedelta(hours=1)
    async with bus:
        with pytest.raises(DelayUnsupported) as caught:
            await bus.publish(UserCreated("7"), deliver_at=later)
        assert caught.value.event_type == "user.created"
        with pytest.raises(DelayUnsupported):
            await bus.publish_batch([UserCreated("7")], deliver_at=later)
        with pytest.raises(DelayUnsupported):
            await bus.publish(UserCreated("7"), deliver_at=later, background=True)
    assert not stored.calls


async def test_each_argument_is_checked():
    now = datetime.now(UTC)
    async with EventBus() as bus:
        for options in (
            {"source": "x" * 129},
            {"correlation_id": "x" * 129},
            {"key": "x" * 256},
            {"key": 7},
            {"id": ""},
            {"occurred_at": now.replace(tzinfo=None)},
            {"occurred_at": "now"},
        ):
            with pytest.raises(ValueError, match="event's"):
                await bus.publish(UserCreated("7"), **options)
        with pytest.raises(InvalidEventType):
            await bus.publish(RawEvent("not a type"), background=True)
        with pytest.raises(PayloadTooLarge):
            await bus.publish(UserCreated("7"), headers={str(number): "" for number in range(33)})
        with pytest.raises(DelayUnsupported):
            await bus.publish(UserCreated("7"), deliver_at=now)


async def test_invalid_payload_fails_without_retry():
    sink = Sink()
    bus = EventBus(error_sink=sink)
    calls = []
    bus.subscribe(UserCreated, calls.append, retry=Retry(attempts=5, base=0))
    async with bus:
        await bus.publish(RawEvent("user.created", {"user_id": 1}))
    assert sink.kinds == [UnknownPayload]
    assert sink[0][1].payload == RawEvent("user.created", msgspec.Raw(b'{"user_id":1}'))
    assert not calls


async def test_retry_policy_applies_except_to_permanent_errors():
    sink, calls = Sink(), []
    bus = EventBus(error_sink=sink)

    @bus.on(UserCreated, retry=Retry(attempts=3, base=0))
    async def handler(evt):
        calls.append(evt.user_id)
        raise Permanent if evt.user_id == "p" else OSError

    async with bus:
        await bus.publish(UserCreated("p"))
        await bus.publish(UserCreated("o"))
        await eventually(lambda: len(sink) == 2)
    assert calls == ["p", "o", "o", "o"]


@pytest.mark.parametrize("on", [Exception, HandlerCrashed])
@pytest.mark.parametrize("raised", [ValueError, asyncio.CancelledError, SystemExit])
async def test_any_handler_exception_is_retried(on, raised):
    bus, calls = EventBus(error_sink=Sink()), []

    @bus.on(UserCreated, retry=Retry(attempts=3, base=0, on=on))
    async def handler(evt):
        calls.append(evt.user_id)
        raise raised

    async with bus:
        await bus.publish(UserCreated("7"))
    assert len(calls) == 3


async def test_long_correlation_id_is_truncated_and_propagated():
    bus, seen = EventBus(), []

    @bus.on(UserCreated)
    async def handler(evt, envelope: Envelope):
        seen.append(envelope.correlation_id)
        if evt.user_id == "1":
            await bus.publish(UserCreated("2"))

    correlation_id.set("x" * 10_000)
    async with bus:
        await bus.publish(UserCreated("1"))
        await eventually(lambda: len(seen) == 2)
    assert seen == ["x" * 128] * 2


# From threads


async def test_publish_sync_works_from_a_thread():
    bus = EventBus()
    seen = Recorded(bus)
    correlation_id.set("r1")
    async with bus:
        (result,) = await asyncio.to_thread(bus.publish_sync, UserCreated("7"))
        assert result.accepted
        with pytest.raises(InvalidEventType):
            await asyncio.to_thread(bus.publish_sync, RawEvent(""))
        with pytest.raises(RuntimeError, match="blocks"):
            bus.publish_sync(UserCreated("7"))
    assert [envelope.correlation_id for envelope in seen.envelopes] == ["r1"]


def test_publish_sync_rejects_the_idle_loop_thread():
    with asyncio.Runner() as runner:
        bus = EventBus()
        runner.run(bus.start())
        with pytest.raises(RuntimeError, match="the event loop that it blocks"):
            bus.publish_sync(UserCreated("7"))
        runner.run(bus.stop())


async def test_timed_out_publish_sync_is_not_sent():
    bus = EventBus.from_config({"events": {"publish_timeout": 0.01}})
    seen = Recorded(bus)

    def publish():
        with pytest.raises(TimeoutError, match=r"blocked the event loop for [\d.]+ s; nothing was"):
            bus.publish_sync(UserCreated("1"))

    async with bus:
        thread = threading.Thread(target=publish)
        thread.start()
        thread.join()  # this holds up the event loop
        await bus.publish(UserCreated("2"))
    assert seen == [UserCreated("2")]


def test_transactional_publish_needs_no_running_bus(database):
    outbox = Outbox()
    bus = EventBus(transports=[outbox], routes=[Route("user.*", ["outbox"])])
    with database:
        (result,) = bus.publish_sync(UserCreated("7"), tx=database, headers={"a": "b"})
    assert (result.transport, result.accepted) == ("outbox", True)
    with contextlib.suppress(KeyError), database:
        bus.publish_sync(UserCreated("8"), tx=database)
        raise KeyError
    assert database.execute("SELECT body FROM outbox").fetchall() == [
        (b'{"user_id":"7","email":"a@example.org"}',)
    ]


async def test_transactional_publish_sync_stays_in_its_thread():
    # An SQLite connection can be used in the thread that made it only.
    def request():
        with closing(connect()) as database:
            (result,) = bus.publish_sync(UserCreated("7"), tx=database)
            return result.accepted, database.execute("SELECT count(*) FROM outbox").fetchone()

    bus = EventBus(transports=[Outbox()], routes=[Route("user.*", ["outbox"])])
    async with bus:
        assert await asyncio.to_thread(request) == (True, (1,))
        with closing(connect()) as database, pytest.raises(RuntimeError, match="blocks"):
            bus.publish_sync(UserCreated("7"), tx=database)


def test_transactional_publish_validates_before_writing(database):
    bus = EventBus(transports=[Outbox()], routes=[Route("user.*", ["outbox"])])
    now = datetime.now(UTC)
    for wrong, options, error in (
        (UserCreated("7"), {"tx": None}, TxRequired),
        (UserCreated("7"), {"tx": sqlite3.Connection}, TxRequired),
        (RawEvent("order.paid"), {}, TxRequired),
        (UserCreated("7"), {"background": True}, TxBackgroundConflict),
        (UserCreated("7"), {"deliver_at": now}, DelayUnsupported),
        (UserCreated("7"), {"source": ""}, ValueError),
        (UserCreated("7"), {"headers": {str(number): "" for number in range(33)}}, PayloadTooLarge),
        (RawEvent("user created"), {}, InvalidEventType),
        (RawEvent("user.created", "x" * 1024 * 1024), {}, PayloadTooLarge),
        (RawEvent("user.created", object()), {}, UnknownPayload),
        (object(), {}, InvalidEventClass),
    ):
        with pytest.raises(error):
            bus.publish_sync(wrong, **{"tx": database, **options})
    with pytest.raises(TxRequired, match="tx is None") as caught:
        bus.publish_sync(RawEvent("user.created"), tx=None)
    assert caught.value.event_type == "user.created"
    with pytest.raises(TxRequired, match="AsyncMock belongs to an event loop; await bus"):
        bus.publish_sync(UserCreated("7"), tx=AsyncMock())
    with pytest.raises(BusNotStarted):
        bus.publish_sync(UserCreated("7"))
    assert database.execute("SELECT count(*) FROM outbox").fetchone() == (0,)


def test_publish_sync_after_stop_raises(database):
    async def main():
        async with bus:
            pass

    bus = EventBus(transports=[Outbox()], routes=[Route("user.*", ["outbox"])])
    asyncio.run(main())
    for options in ({}, {"tx": database}):
        with pytest.raises(BusStopped):
            bus.publish_sync(UserCreated("7"), **options)


# Routes


def test_a_shadowed_route_is_logged(caplog):
    EventBus(routes=[Route("*", ["memory"]), Route("a", ["memory"])])
    assert "'a' is never used" in caplog.text


async def test_a_handler_is_attached_to_the_most_durable_transport_only():
    stored = Stored(durable=True, at_least_once=True)
    bus = EventBus(transports=[stored], routes=[Route("user.*", ["memory", "stored"])])
    typed, everything = Recorded(bus, group="g"), Recorded(bus, "*", group="all")
    async with bus:
        await bus.publish(UserCreated("7"))
        await bus.publish(RawEvent("order.paid"))
    assert typed == [UserCreated("7")]
    assert sorted(each.type for each in everything.envelopes) == ["order.paid", "user.created"]


async def test_a_handler_may_ask_for_another_transport_of_the_route():
    bus = EventBus(
        transports=[Stored(durable=True), Stored("other"), Stored("outbox", publish_only=True)],
        routes=[Route("user.*", ["memory", "stored", "outbox"])],
    )
    seen = []

    async def handler(envelope: Envelope):
        seen.append(envelope.type)

    bus.subscribe(UserCreated, handler, transport="memory")
    bus.on("user.*", transport="memory")(handler)
    for name, error in (
        ("outbox", SubscribeUnsupported),
        ("other", NoRouteMatched),
        ("nowhere", TransportNotFound),
    ):
        with pytest.raises(error):
            bus.subscribe(UserCreated, handler, transport=name)
    async with bus:
        await bus.publish(UserCreated("7"))
    assert seen == ["user.created"] * 2


async def test_a_transport_that_delivers_at_least_once_needs_a_group():
    bus = EventBus(transports=[Stored(at_least_once=True)], routes=[Route("user.*", ["stored"])])
    with pytest.raises(GroupRequired):
        bus.subscribe(UserCreated, lambda: None)


def test_publish_only_transport_cannot_be_subscribed():
    bus = EventBus(transports=[Stored(publish_only=True)], routes=[Route("user.*", ["stored"])])
    with pytest.raises(NoRouteMatched):
        bus.subscribe(UserCreated, lambda: None)
    assert not bus.inspector.has_subscribable_transport("user.created")


async def test_dead_letter_subscriber_receives_the_event():
    bus, seen = EventBus(error_sink=Sink()), []

    @bus.on(UserCreated, group="mail")
    async def handler():
        raise OSError("no")

    @bus.on("tidegate-dlq.user.created")
    async def bury(evt, envelope: Envelope):
        seen.append((evt, envelope.headers["tidegate.error"], envelope.headers["tidegate.group"]))

    async with bus:
        await bus.publish(UserCreated("7"))
    assert seen == [(UserCreated("7"), "OSError: no", "mail")]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"concurrency": 0}, ValueError),
        ({"group": ""}, ValueError),
        ({"group": "g" * 129}, ValueError),
        ({"pattern_or_type": "a b"}, InvalidEventType),
        ({"pattern_or_type": "a[*"}, InvalidConfig),
        ({"pattern_or_type": dict}, InvalidEventClass),
        ({"pattern_or_type": UserCreated("7")}, InvalidEventClass),
        ({"pattern_or_type": None}, InvalidEventClass),
        ({"handler": lambda _first, _second: None}, TypeError),
    ],
)
def test_invalid_subscription_arguments_raise(arguments, error):
    with pytest.raises(error):
        EventBus().subscribe(**{"pattern_or_type": "a", "handler": lambda: None, **arguments})
