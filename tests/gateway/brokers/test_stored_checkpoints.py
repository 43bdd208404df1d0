"""Checkpoints in the Redis, PostgreSQL and SQLite brokers."""

import shutil

import pytest
from msgspec.structs import replace

from tests.gateway.brokers import postgres_support
from tests.gateway.brokers.checkpoints import append, codes
from tests.gateway.brokers.redis_support import running
from tests.gateway.brokers.sqlite.support import opened
from tests.support.redis_servers import redis_cluster, redis_server
from tidegate.checkpoints import Append, Checkpoint, partition_of
from tidegate.events.sql import upgrade
from tidegate.testing.broker_harness import requests_for, stored


@pytest.fixture(params=["redis", "postgres", "sqlite"])
async def broker(request, tmp_path):
    if request.param == "sqlite":
        async with opened(tmp_path / "history") as started:
            yield started
    elif request.param == "postgres":
        await upgrade(url := request.getfixturevalue("postgres_url"))
        async with postgres_support.running(url) as started:
            yield started
    else:
        with redis_server() as redis:
            async with running(redis.url) as started:
                yield started


async def test_only_the_expected_checkpoint_admits_events(broker):
    (first,) = await broker.read_checkpoints("s")
    stored(await append(broker, None))
    stored(await append(broker, first))
    for stale in (first, Checkpoint("other", "next")):
        results = await append(broker, stale)
        assert {(result.code, result.certain) for result in results} == {
            ("broker_unavailable", True)
        }
    assert await broker.read_checkpoints("s") == [Checkpoint(first.store, "next")]
    assert await broker.read_checkpoints("store") == [first]
    assert len((await broker.history("a")).publications) == 4


@pytest.mark.parametrize("count", [0, 300])
async def test_empty_and_large_appends(broker, count):
    (first,) = await broker.read_checkpoints("s")
    for value, code in (("x~1", None), ("stale", "broker_unavailable")):
        (results,) = await broker.append(
            "s", [Append(requests_for("a", range(count)), 0, first, value)]
        )
        assert codes(results) == [code] * count
        assert await broker.read_checkpoints("s") == [Checkpoint(first.store, "x~1")]


async def test_a_failed_event_holds_back_its_channel_and_the_checkpoint(broker):
    (first,) = await broker.read_checkpoints("s")
    a, b = (requests_for(name, [1])[0] for name in "ab")
    results = await append(broker, first, [a, replace(a, version=2**70), b, a])
    assert codes(results) == [None, "broker_error", None, "broker_unavailable"]
    assert await broker.read_checkpoints("s") == [first]


async def test_a_restored_file_has_the_same_store_id_and_the_older_value(tmp_path):
    async with opened(tmp_path / "history"):
        pass
    shutil.copy(tmp_path / "history", tmp_path / "backup")
    async with opened(tmp_path / "history") as broker:
        (first,) = await broker.read_checkpoints("s")
        stored(await append(broker, first))
    async with opened(tmp_path / "backup") as broker:
        assert await broker.read_checkpoints("s") == [first]


async def test_redis_restored_damaged_flushed_and_full():
    with redis_server() as redis:
        async with running(redis.url) as broker:
            redis.command("SAVE")
            (first,) = await broker.read_checkpoints("s")
            stored(await append(broker, first))
            redis.restart()
            assert await broker.read_checkpoints("s") == [first]
            redis.command("RPUSH", "tidegate:{0}:idempotency:a/k", "wrong type")
            items = [*requests_for("a", [1], idempotency_key="k"), *requests_for("a", range(200))]
            results = await append(broker, first, [*items, *requests_for("b", [3])])
            assert codes(results) == ["broker_error", *["broker_unavailable"] * 200, None]
            assert await broker.read_checkpoints("s") == [first]
            redis.command("FLUSHALL")
            redis.command("CONFIG", "SET", "maxmemory", 1)
            assert (await broker.read_checkpoints("s"))[0].store != first.store


@pytest.mark.backends
async def test_cluster_partitions_fail_independently():
    with redis_cluster() as redis:
        async with running(redis.url) as broker:
            index = partition_of("a", 128)
            stored(await append(broker, (await broker.read_checkpoints("s"))[index], None, index))
            assert len((await broker.history("a")).publications) == 2
            other = (await broker.read_checkpoints("s"))[index - 1]
            for wrong in index - 1, 128:
                assert codes(await append(broker, other, None, wrong)) == ["broker_unavailable"] * 2
            assert (await broker.read_checkpoints("s"))[index - 1] == other
            redis.primaries[1].freeze()
            assert 40 < (await broker.read_checkpoints("s")).count(None) < 128
