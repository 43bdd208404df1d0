"""The checkpoint contract of the NATS broker and the JetStream transport."""

import asyncio
import base64
import json
from contextlib import asynccontextmanager
from datetime import UTC, datetime

import pytest

from tests.support.nats_servers import nats_cluster, nats_server
from tests.support.servers import eventually
from tidegate.checkpoints import Append, Checkpoint
from tidegate.errors import TransportUnavailable
from tidegate.events.model.envelope import Envelope
from tidegate.events.transports.base import Frame
from tidegate.events.transports.jetstream import JetStreamTransport
from tidegate.events.transports.relay_target import Entry
from tidegate.gateway.brokers.base import HistoryPolicy, PublishRequest, PublishResult
from tidegate.gateway.brokers.nats import NatsBroker
from tidegate.testing.broker_harness import read_all
from tidegate.testing.sinks import RecordingSink

pytestmark = pytest.mark.backends


class Target:
    def __init__(self, server):
        self.server = server

    async def read(self, source="s"):
        return (await self.store.read_checkpoints(source))[0]

    async def append(self, items, expected, value):
        items = [self.item(item) if isinstance(item, int) else item for item in items]
        [self.results] = await self.store.append("s", [Append(items, 0, expected, value)])
        return [result is None or isinstance(result, PublishResult) for result in self.results]

    def info(self):
        return self.server.api(f"STREAM.INFO.{self.stream}")


class Channels(Target):
    stream = "tidegate_channels"

    @asynccontextmanager
    async def open(self):
        self.store = NatsBroker(self.server.url, timeout=20)
        await self.store.start(RecordingSink())
        try:
            yield self
        finally:
            await self.store.stop()

    def item(self, number, key="a", size=0):
        return PublishRequest(
            channel=key,
            type="t",
            payload=json.dumps({"data": [number, "x" * size]}).encode(),
            idempotency_key=str(number),
            policy=HistoryPolicy(size=2000),
        )

    def is_mismatch(self):
        return all(
            result.code == "broker_unavailable" and result.certain for result in self.results
        )

    async def stored(self):
        pages = await read_all(self.store, "a")
        return [
            json.loads(publication.payload)["data"][0]
            for page in pages
            for publication in page.publications
        ]


class Events(Target):
    stream = "tidegate_events"

    @asynccontextmanager
    async def open(self, **settings):
        self.store = JetStreamTransport(self.server.url, request_timeout=20, **settings)
        await self.store.start()
        try:
            yield self
        finally:
            await self.store.stop(10)

    def item(self, number, key="a", size=0):
        now = datetime.now(UTC)
        envelope = Envelope(str(number), key, now, now, None, key=key)
        return Entry(Frame(envelope, json.dumps("x" * size).encode()))

    def is_mismatch(self):
        return all(isinstance(result, TransportUnavailable) for result in self.results)

    async def stored(self):
        found, query = [], {"next_by_subj": "tidegate.events.*.a"}
        get = self.server.servers[0].api
        while message := get(f"STREAM.MSG.GET.{self.stream}", **query).get("message"):
            found.append(int(json.loads(base64.b64decode(message["data"]))["id"]))
            query["seq"] = message["seq"] + 1
        return found


@pytest.fixture(params=[Channels, Events])
def kind(request):
    return request.param


@pytest.fixture
async def target(kind):
    with nats_server() as server:
        async with kind(server).open() as opened:
            yield opened


@pytest.mark.parametrize(
    "deploy", [nats_server, pytest.param(nats_cluster, marks=pytest.mark.long)]
)
async def test_an_append_needs_the_checkpoint_and_skips_duplicates(kind, deploy):
    with deploy() as server:
        async with kind(server).open() as target:
            first = await target.read()
            assert all(await target.append(range(400), first, "1"))
            assert await target.read() == Checkpoint(first.store, "1")
            assert await target.read("other") == first
            for wrong in (first, Checkpoint("other", "1")):
                assert await target.append([-1], wrong, "2") == [False]
                assert target.is_mismatch()
            for value in "23":
                assert all(await target.append([*range(1000), 999], await target.read(), value))
            assert await target.append([1000], None, "4") == [True]
            assert (await target.read()).value == "3"
            assert await target.stored() == list(range(1001))


async def test_a_rejected_item_holds_back_its_key_and_the_checkpoint(target):
    first = await target.read()
    items = [0, target.item(1, size=2**20), 2, target.item(3, "b")]
    assert await target.append(items, first, "1") == [True, False, False, True]
    assert (await target.read(), await target.stored()) == (first, [0])


async def test_an_empty_append_compares_and_sets_the_checkpoint(target):
    first = await target.read()
    for value in ("1~a", "2"):
        assert await target.append([], first, value) == []
        assert (await target.read()).value == "1~a"


async def test_trimming_keeps_the_checkpoint_and_the_store_id():
    with nats_server() as server:
        async with Events(server).open(max_len_approx=2) as target:
            first = await target.read()
            await target.append([0], first, "1")
            await target.append(range(1, 9), None, "")
            await eventually(lambda: target.info()["state"]["messages"] == 4)
            assert await target.stored() == [7, 8]
            assert (await target.read("other"), (await target.read()).value) == (first, "1")


async def test_one_of_two_writers_wins(target):
    first = await target.read()
    results = await asyncio.gather(*(target.append([n], first, str(n)) for n in range(2)))
    assert sorted(results) == [[False], [True]]
    assert await target.stored() == [int((await target.read()).value)]


async def test_a_restore_during_an_append_rejects_the_remaining_items(target):
    target.server.back_up()
    first, items = await target.read(), [target.item(n, size=80_000) for n in range(100)]
    task = asyncio.create_task(target.append(items, first, "1"))
    while target.info()["state"]["bytes"] < 80_000:  # noqa: ASYNC110
        await asyncio.sleep(0)
    target.server.restore()
    assert not all(await task)
    assert (await target.read(), await target.stored()) == (first, [])
    assert all(await target.append(items, first, "1"))
    assert await target.stored() == list(range(100))


@pytest.mark.parametrize("operation", ["PURGE", "DELETE"])
async def test_an_emptied_stream_gets_a_new_id_and_takes_a_replay(target, operation):
    first = await target.read()
    await target.append([0], first, "1")
    target.server.api(f"STREAM.{operation}.{target.stream}")
    second = await target.read()
    assert (second.store != first.store, second.value) == (True, "")
    assert await target.append([0], second, "1") == [True]
    assert await target.stored() == [0]


async def test_the_checkpoint_survives_an_age_limit_and_a_foreign_trim(target):
    first = await target.read()
    await target.append([0], first, "1")
    config = target.info()["config"] | {"max_age": 10**8, "duplicate_window": 10**8}
    target.server.api(f"STREAM.UPDATE.{target.stream}", **config)
    await eventually(lambda: target.info()["state"]["messages"] == 2)
    target.server.api(f"STREAM.PURGE.{target.stream}", keep=1)
    assert await target.read() == Checkpoint(first.store, "1")


async def test_a_stream_that_an_earlier_release_created_is_upgraded():
    with nats_server() as server:
        async with Events(server).open() as target:
            server.api("STREAM.DELETE.tidegate_events")
            server.api(
                "STREAM.CREATE.tidegate_events",
                name="tidegate_events",
                subjects=["tidegate.events.>"],
                allow_msg_ttl=True,
                metadata={"tidegate_format": "1"},
            )
            assert all(await target.append([0, 1], await target.read(), "1"))
