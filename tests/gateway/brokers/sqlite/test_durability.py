"""Migration, file size, locks and full disks."""

import asyncio
import math
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.gateway.brokers.model import DAY, Collector, request
from tests.gateway.brokers.sqlite.support import NOW, opened, positions, spawn
from tests.support.servers import eventually
from tidegate import Gateway, Namespace
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.sqlite import SqliteBroker
from tidegate.gateway.cluster.base import Revocation

MIB = 1024 * 1024


@pytest.fixture
def path(tmp_path):
    return tmp_path / "history.db"


@pytest.fixture
def version_1(path):
    """Written by the schema 1 broker at `NOW`: events 0-7, history size 5, and a snapshot."""
    return shutil.copyfile(Path(__file__).with_name("history_v1.sqlite"), path)


def scalar(path, query):
    with closing(sqlite3.connect(path)) as connection:
        return connection.execute(query).fetchone()[0]


async def assert_migrates(path):
    assert scalar(path, "PRAGMA user_version") == 1
    async with opened(path, clock=lambda: NOW) as broker:
        page = await broker.history("a")
        assert (page.epoch, page.head.position) == ("8cead84d941870a4", "0001dCHGR0V0wzYB")
        assert [
            (publication.payload, publication.version, publication.tags)
            for publication in page.publications
        ] == [(b'{"data":%d}' % n, n, {"t": "v"}) for n in range(3, 8)]
        assert (await broker.get_snapshot("a")).state == b"[7]"
        retry, old, new = await broker.publish(
            [request(idempotency_key="k1"), request(version=7), request()]
        )
        assert (retry.duplicate, old.suppressed, new.prev) == (True, True, page.head.position)
        assert await broker.load_revocations() == []
    assert scalar(path, "PRAGMA user_version") == 2
    assert scalar(path, "PRAGMA integrity_check") == "ok"


async def test_a_version_1_file_is_migrated(version_1):
    await assert_migrates(version_1)


KILLED_MIGRATION = """
import os, pathlib, sys
from tidegate.gateway.brokers.sqlite import schema

path = pathlib.Path(sys.argv[1])
connection = schema.connect(path)
connection.execute("PRAGMA cache_size = 1")  # spill uncommitted pages to the log
connection.set_trace_callback(lambda sql: sys.argv[2] in sql and os.kill(os.getpid(), 9))
schema.connect = lambda _: connection
schema.open_writer(path, "full")
"""


@pytest.mark.slow
@pytest.mark.parametrize("statement", ["INSERT INTO events", "DROP TABLE", "COMMIT"])
async def test_a_killed_migration_is_repeated(version_1, statement):
    with spawn(KILLED_MIGRATION, version_1, statement) as process:
        assert process.wait(60) == -signal.SIGKILL
    await assert_migrates(version_1)


async def test_a_rejected_second_broker_leaves_the_locks_intact(path):
    async with opened(path) as broker:
        await broker.publish([request()])
        with pytest.raises(BrokerUnavailable, match="in use"):
            await SqliteBroker(path).start(Collector())
        # Without the locks, this process deletes the log on closing and misses later commits.
        assert count_from_another_process(path) == 1
        await broker.publish([request()])
        assert count_from_another_process(path) == 2


def count_from_another_process(path):
    code = (
        "import sqlite3, sys; c = sqlite3.connect(sys.argv[1]);"
        "print(*c.execute('SELECT count(*) FROM events').fetchone()); c.close()"
    )
    return int(subprocess.check_output([sys.executable, "-c", code, path], timeout=60))


async def test_revocations_survive_a_restart_until_they_expire(path):
    async with opened(path, clock=lambda: NOW) as broker:
        await broker.add_revocation(Revocation("user", "7", math.inf))
        await broker.add_revocation(Revocation("user", "7", NOW + 1))
        await broker.add_revocation(Revocation("token", "7", NOW + 1))
    async with opened(path, clock=lambda: NOW + 2) as broker:
        assert await broker.load_revocations() == [Revocation("user", "7", math.inf)]


@pytest.mark.slow
async def test_the_file_is_compact_and_shrinks_after_expiry(path):
    async with opened(path, clock=lambda: NOW) as broker:
        await broker.publish([request(payload=b"x" * 1000, size=10_000)] * 10_000)
    assert path.stat().st_size < 20_000_000
    async with opened(path, clock=lambda: NOW + DAY):
        await eventually(lambda: path.stat().st_size < 11_000_000, 50)


@pytest.mark.slow
async def test_publishing_deletes_expired_keys_as_fast_as_it_adds_new_ones(path):
    now = NOW
    async with opened(path, clock=lambda: now) as broker:
        for batch in range(5):
            now += 3601  # not after the last batch, or the periodic sweep could delete its keys
            await broker.publish([request(idempotency_key=f"{batch}-{n}") for n in range(1000)])
    assert scalar(path, "SELECT count(*) FROM keys") == 1000


@pytest.fixture
def disk(tmp_path, monkeypatch):
    """Report the directory as a small file system, since mounting one needs privileges."""
    disk = SimpleNamespace(size=12 * MIB, least_free=math.inf)

    def statvfs(_):
        free = disk.size
        for file in tmp_path.iterdir():
            with suppress(FileNotFoundError):
                free -= file.stat().st_size
        disk.least_free = min(disk.least_free, free)
        return SimpleNamespace(f_frsize=1, f_blocks=disk.size, f_bfree=free, f_bavail=free)

    monkeypatch.setattr(os, "statvfs", statvfs)
    return disk


@pytest.mark.slow
@pytest.mark.parametrize("remedy", ["expiry", "delete", "larger disk"])
async def test_a_full_disk_stays_readable_and_recovers(path, disk, remedy):
    now = NOW
    broker = SqliteBroker(path, clock=lambda: now, synchronous="normal")
    gateway = Gateway(broker, namespaces=[Namespace(history_ttl=DAY)])
    async with gateway:
        results = await asyncio.gather(
            *(gateway.publish("a", "t", "x" * 50_000) for _ in range(400)), return_exceptions=True
        )
        assert "the disk is full" in str(results[-1])
        stored = [result.id for result in results if not isinstance(result, BrokerUnavailable)]
        assert len(stored) > 150
        assert not gateway.node.healthy
    now += 7200
    async with gateway:
        with pytest.raises(BrokerUnavailable, match="the disk is full"):
            await gateway.publish("a", "t", "x" * 500_000)
        assert await positions(broker) == stored
        assert (await broker.heads(["a"]))["a"].position == stored[-1]
        async with gateway.subscribe("a", tail=1) as events:
            assert [(await anext(events)).id for _ in range(2)] == [None, stored[-1]]
        if remedy == "expiry":
            now += DAY
        elif remedy == "delete":
            await broker.remove_history("a")
        else:
            disk.size *= 2
        await eventually(lambda: gateway.node.healthy)
        await gateway.publish("b", "t")
    assert disk.least_free > 0


async def test_a_migration_without_space_changes_nothing(version_1, disk):
    disk.size = 2 * version_1.stat().st_size
    with pytest.raises(BrokerUnavailable, match="not enough disk space to migrate"):
        await SqliteBroker(version_1).start(Collector())
    disk.size = 12 * MIB
    await assert_migrates(version_1)
