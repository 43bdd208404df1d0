"""The workers of an application on SQLite share a history file beside its database."""

import asyncio
import os
import shutil
import sqlite3
import stat
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.live.helpers import on_sqlite
from tests.live.outside_writes import count_rows, read, write_elsewhere
from tests.support.servers import eventually
from tidegate.errors import BrokerUnavailable
from tidegate.gateway import Gateway, Grant
from tidegate.live.service import LiveService

pytestmark = on_sqlite
slow = pytest.mark.slow

# The child goes on after its parent has closed the file, which must not delete the child's WAL.
FORK = """
import asyncio, os, sys
from tidegate.live.runtime import Runtime
from tidegate.live.service import LiveService

def start():
    runtime = Runtime(LiveService(sys.argv[1]))
    runtime.submit(runtime.service.start()).result(60)
    return runtime

parent, started, stopped = start(), os.pipe(), os.pipe()
while parent.service.gateway.node.activity.awake:
    sys.modules["tidegate._internal.activity"].SLEEP_AFTER = 0
    parent.service.gateway.node.activity.touch()
    asyncio.run(asyncio.sleep(2))
if pid := os.fork():
    os.close(started[1])
    os.read(started[0], 1)
    parent.stop()
    os.write(stopped[1], b".")
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
child = start()
os.write(started[1], b".")
os.read(stopped[0], 1)
child.submit(child.service.gateway.publish("user:1", "said", "forked")).result(60)
os._exit(0)
"""
WITHOUT_POSIX = """
import asyncio, os, sys
from tidegate.errors import ConfigError
from tidegate.live.service import LiveService

sys.modules["fcntl"] = None
del os.O_CLOEXEC, os.geteuid, os.statvfs, os.register_at_fork

async def main():
    async with (service := LiveService(sys.argv[1])).lifespan():
        await service.gateway.publish("a", "said", 1)

asyncio.run(main())
try:
    LiveService(sys.argv[1], broker=f"{sys.argv[1]}.history")
except ConfigError as error:
    print(error)
"""


@pytest.fixture
def history(database):
    return Path(f"{database}-tidegate-history")


def run_script(source, url):
    command = [sys.executable, "-c", source, url]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    return done


async def test_any_worker_resumes_and_state_survives_a_restart(start, say):
    first, second = await asyncio.gather(start(), start())
    _, cursor = await read(first, None, 0)
    say("a")
    assert (await read(second, cursor, 1))[0] == (await read(first, cursor, 1))[0] == ["a"]
    await second.gateway.revoke(user="ada")
    await eventually(lambda: first.gateway.revocations.is_revoked(Grant(user="ada")))
    await asyncio.gather(first.stop(), second.stop())
    say("b")
    restarted = await start()
    assert (await read(restarted, cursor, 2))[0] == ["a", "b"]
    assert restarted.gateway.revocations.is_revoked(Grant(user="ada"))


@slow
async def test_other_processes_are_noticed_without_the_safety_polls(
    start, database_url, monkeypatch
):
    for name in "wakeups._WATCHED_POLL", "lane._SLOW_POLL":
        monkeypatch.setattr(f"tidegate.events.outbox.relay.{name}", 600)
    owner, other = [await start(relay_interval=600) for _ in range(2)]
    _, cursor = await read(other, None, 0)
    with other.gateway.node.keep_awake():
        await owner.stop()
        await write_elsewhere(database_url, "a")
        assert (await read(other, cursor, 1))[0] == ["a"]


@slow
@pytest.mark.parametrize("journal", ["delete", "wal"])
async def test_writes_succeed_beside_several_relays(start, say, engine, journal):
    with engine.connect() as connection:
        connection.exec_driver_sql(f"PRAGMA journal_mode = {journal}")
    services = [await start(min_lease=2, relay_interval=0.5) for _ in range(4)]
    _, cursor = await read(services[-1], None, 0)
    for number in range(100):
        say(number)  # blocks the relays' event loop, as a synchronous call in a route does
        await asyncio.sleep(0.01)
    assert (await read(services[-1], cursor, 100))[0] == list(range(100))


@pytest.mark.parametrize(("mode", "expected"), [(0o644, 0o600), (0o664, 0o660)])
async def test_only_writers_of_the_database_have_access(start, database, history, mode, expected):
    owner = (os.geteuid(), os.getegid()) if os.geteuid() else (12345, 12345)
    database.chmod(mode)
    os.chown(database, *owner)
    await start()
    for suffix in "", "-wal", "-shm", ".lock", ".setup":
        found = history.with_name(history.name + suffix).stat()
        assert (stat.S_IMODE(found.st_mode), found.st_uid, found.st_gid) == (expected, *owner)


@pytest.mark.parametrize("cause", ["cannot be opened", "not a SQLite", "network file system"])
async def test_unusable_file_falls_back_to_memory(start, say, history, cause, caplog, monkeypatch):
    if cause == "cannot be opened":
        history.mkdir()  # unlike a read-only folder, this also stops root
    elif cause == "not a SQLite":
        history.write_text("somebody else's file" * 100)
    else:
        mounts = history.with_name("mounts")
        mounts.write_text(f"/dev/a / ext4 rw 0 0\nhost:/a {history.parent} nfs4 rw 0 0\n")
        monkeypatch.setattr("tidegate.gateway.brokers.sqlite.shared_files._MOUNTS", mounts)
    service = await start()
    _, cursor = await read(service, None, 0)
    say("a")
    assert (await read(service, cursor, 1))[0] == ["a"]
    assert cause in caplog.text
    assert (await start()).gateway.node.standby is not None


async def test_busy_file_is_tried_again(start, history, database_url, monkeypatch):
    await (await start()).stop()
    service = LiveService(database_url)
    with monkeypatch.context() as patch, closing(sqlite3.connect(history)) as other:
        patch.setattr("tidegate.gateway.brokers.sqlite.schema._BUSY_SECONDS", 0.01)
        other.executescript("PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE")
        with pytest.raises(BrokerUnavailable, match="locked"):
            await service.start()
    async with service.lifespan():
        assert service.gateway.node.broker.capabilities.shared


async def test_writers_and_the_memory_broker_create_no_file(start, say, history):
    say("a")
    await start(broker="memory:")
    assert not list(history.parent.glob(f"{history.name}*"))


@slow
@pytest.mark.parametrize("restored", [True, False])
async def test_replaced_database_resets_the_history(start, say, database, engine, restored):
    backup, cursor = database.with_name("backup"), None
    for text in "ab":
        if restored or text == "a":  # the first copy is like a new database
            shutil.copy(database, backup)
        service = await start()
        _, cursor = await read(service, None, 0)
        say(text)
        _, cursor = await read(service, cursor, 1)
        await service.gateway.revoke(user="1")
        await service.stop()
    engine.dispose()
    backup.replace(database)
    service, _ = await asyncio.gather(start(), start())
    assert service.gateway.revocations.is_revoked(Grant(user="1"))
    async with service.gateway.subscribe("user:1", cursor=cursor) as events, asyncio.timeout(60):
        await anext(event async for event in events if event.type == "state_resync_required")
        say("c")
        assert await anext(event.data async for event in events if event.id) == "c"


@slow
@pytest.mark.parametrize("lost", ["nothing", "a row", "a row whose id is reused"])
async def test_restore_of_one_batch_with_unsent_rows(start, say, database, engine, lost):
    _, cursor = await read(service := await start(), None, 0)
    say("a")
    _, cursor = await read(service, cursor, 1)
    await service.stop()
    say("b")
    shutil.copy(database, backup := database.with_name("backup"))
    if lost != "nothing":  # otherwise it is like a crash between sending and recording
        say("lost")
    _, cursor = await read(service := await start(), cursor, 1 if lost == "nothing" else 2)
    await service.stop()
    engine.dispose()
    backup.replace(database)
    if lost != "a row":
        say("c")
    service = await start()
    if lost == "nothing":
        assert (await read(service, cursor, 1))[0] == ["c"]
        return
    async with service.gateway.subscribe("user:1", cursor=cursor) as events, asyncio.timeout(60):
        say("d")
        first = await anext(event async for event in events if event.id or "resync" in event.type)
    assert first.type == "state_resync_required"


async def test_stop_closes_the_database(start, database, engine):
    with engine.connect() as connection:
        connection.exec_driver_sql("PRAGMA journal_mode = WAL")
    engine.dispose()
    await (await start()).stop()
    assert not database.with_name(f"{database.name}-wal").exists()


@slow
async def test_sleepers_write_nothing_and_wake_for_a_node_without_a_relay(
    start, database, history, database_url, engine, monkeypatch
):
    monkeypatch.setattr("tidegate._internal.activity.SLEEP_AFTER", 0.2)
    await asyncio.gather(start(), start())
    with (
        closing(sqlite3.connect(history)) as history_file,
        closing(sqlite3.connect(database)) as other,
    ):
        await eventually(lambda: not history_file.execute("SELECT id FROM nodes_v1").fetchall(), 60)
        assert count_rows(engine, "outbox_relay") == 0
        before = [file.execute("PRAGMA data_version").fetchall() for file in (history_file, other)]
        await asyncio.sleep(3.5)  # longer than the pause between heartbeats
        assert [
            file.execute("PRAGMA data_version").fetchall() for file in (history_file, other)
        ] == before
    plain = Gateway(f"sqlite:///{history}?shared=true", drain_seconds=0)
    async with plain, plain.subscribe("user:1") as events, asyncio.timeout(60):
        await write_elsewhere(database_url, "a")
        assert await anext(event.data async for event in events if event.id) == "a"


@slow
async def test_history_file_takes_over_before_another_memory_broker(start):
    owner, old, new = await start(broker="memory:"), await start(broker="memory:"), await start()
    assert new.gateway.node.standby is not None
    await owner.stop()
    await eventually(lambda: new.gateway.node.standby is None)
    assert old.gateway.node.standby is not None


@slow
async def test_forked_child_shares_the_file(start, database_url):
    _, cursor = await read(service := await start(), None, 0)
    await service.stop()
    run_script(FORK, database_url)
    assert (await read(await start(), cursor, 1))[0] == ["forked"]


@slow
def test_without_posix_live_falls_back_and_a_url_is_refused(history, database_url):
    done = run_script(WITHOUT_POSIX, database_url)
    assert "History stays in memory" in done.stderr
    assert "needs POSIX file locks" in done.stdout
    assert not history.exists()
