"""Publishing on the bus: validation, transactions, batches and the background queue."""

import asyncio
import sqlite3
from datetime import UTC, datetime, timedelta

import msgspec
import pytest

from tests.events import bus_doubles
from tests.events.bus_doubles import NeverPublishes, Recorded, Sink, Stored
from tests.events.support import UserCreated
from tests.support.servers import eventually
from tests.support.simulation import run_simulated
from tidegate.errors import (
    BackgroundQueueFull,
    BusNotStarted,
    DelayUnsupported,
    HandlerCrashed,
    InvalidEventClass,
    InvalidEventType,
    PayloadTooLarge,
    QueueFull,
    ShutdownTimeout,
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
)
from tidegate.events.transports import MemoryTransport

database = bus_doubles.database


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
