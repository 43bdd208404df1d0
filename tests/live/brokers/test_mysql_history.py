"""On MySQL, the processes of a host share a history file in the temporary folder."""

import asyncio
import shutil
import tempfile

import pytest
import sqlalchemy as sa

from tests.live.routes import publish
from tests.support.servers import eventually
from tidegate import Live
from tidegate.errors import ConfigError, DatabaseUnavailable
from tidegate.gateway import Grant
from tidegate.live.service import LiveService

pytestmark = pytest.mark.parametrize(
    "database_url",
    [
        pytest.param("mariadb", marks=pytest.mark.backends),
        pytest.param("mysql", marks=pytest.mark.long),
    ],
    indirect=True,
)

RESYNC = "state_resync_required"


@pytest.fixture
async def start(live, database_url, tmp_path, monkeypatch):
    """Starts a service. Each host has its own temporary folder."""
    started = []

    async def start(host="a"):
        (tmp_path / host).mkdir(exist_ok=True)
        monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / host))
        service = LiveService(database_url)
        started.append(service)
        await service.start()
        return service

    yield start
    for service in started:
        await service.stop()


async def read_next(service, cursor=None):
    """Return the next event or resync."""
    options = {"cursor": cursor} if cursor else {"from_beginning": True}
    async with asyncio.timeout(60), service.gateway.subscribe("news", **options) as events:
        async for event in events:
            if event.type in ("said", "added", RESYNC):
                return event
    raise AssertionError("the subscription ended")


async def deliver_first(start, live, engine):
    """Return a stopped service's cursor after one event. It has revoked the user 1."""
    service = await start()
    publish(live, engine, "news")
    cursor = (await read_next(service)).cursor
    await service.gateway.revoke(user="1")
    await service.stop()
    return cursor


async def test_cursors_and_revocations_outlast_a_restart(start, live, engine):
    cursor = await deliver_first(start, live, engine)
    publish(live, engine, "news", "added")
    for service in await start(), await start():
        assert (await read_next(service, cursor)).type == "added"
        assert service.gateway.revocations.is_revoked(Grant(user="1"))


async def test_revocations_outlast_the_temporary_folder(start):
    service = await start("a")
    await service.gateway.revoke(user="1")
    await service.gateway.revoke(user="2")
    await service.gateway.unrevoke(user="2")
    await service.stop()
    revocations = (await start("b")).gateway.revocations
    assert revocations.is_revoked(Grant(user="1"))
    assert not revocations.is_revoked(Grant(user="2"))


async def test_concurrent_revocations_share_a_connection(start, engine):
    def count_connections():
        with engine.connect() as connection:
            return int(connection.exec_driver_sql("SHOW STATUS LIKE 'Connections'").one()[1])

    service = await start("a")
    before = count_connections()
    await asyncio.gather(*(service.gateway.revoke(user=str(user)) for user in range(250)))
    assert count_connections() - before < 50


async def test_a_revocation_during_an_outage_is_copied_later(start, monkeypatch):
    def refuse(_):
        raise DatabaseUnavailable("the server is down")

    first, second = await start("a"), await start("a")
    with monkeypatch.context() as outage:
        outage.setattr("tidegate.live.brokers.mysql_history.Database", refuse)
        await first.gateway.revoke(user="1")
        await eventually(lambda: second.gateway.revocations.is_revoked(Grant(user="1")))
    await eventually(lambda: not first.gateway.node.broker._is_database_down)
    assert (await start("b")).gateway.revocations.is_revoked(Grant(user="1"))


async def test_a_stop_copies_the_revocations_of_an_outage(start, monkeypatch):
    def refuse(_):
        raise DatabaseUnavailable("the server is down")

    service = await start("a")
    with monkeypatch.context() as outage:
        outage.setattr("tidegate.live.brokers.mysql_history.Database", refuse)
        await service.gateway.revoke(user="1")
    await service.stop()
    assert (await start("b")).gateway.revocations.is_revoked(Grant(user="1"))


async def test_revocations_that_only_the_file_has_are_copied(start, live, engine):
    await deliver_first(start, live, engine)
    with engine.begin() as connection:
        connection.exec_driver_sql(
            "UPDATE tidegate_outbox_target SET partitions = '' WHERE name = '@history'"
        )
    await (await start("a")).stop()
    assert (await start("b")).gateway.revocations.is_revoked(Grant(user="1"))


async def test_a_host_that_takes_over_learns_the_latest_revocations(start):
    first = await start("a")
    second = await start("b")
    await eventually(lambda: second.gateway.node.standby)
    await asyncio.sleep(3)  # its first poll, which loads everything, has passed
    await first.gateway.revoke(user="1")
    await first.stop()
    await eventually(lambda: second.gateway.revocations.is_revoked(Grant(user="1")))


async def test_a_second_host_stands_by_and_names_the_remedy(start, caplog):
    await start("a")
    second = await start("b")
    await eventually(lambda: second.gateway.node.standby)
    assert "redis://" in caplog.text


async def test_events_that_another_host_took_leave_no_silent_gap(start, live, engine):
    cursor = await deliver_first(start, live, engine)
    other = await start("b")
    publish(live, engine, "news", "added")
    await read_next(other)
    await other.stop()
    service = await start("a")
    publish(live, engine, "news", "said")
    assert (await read_next(service, cursor)).type in ("added", RESYNC)


async def test_a_new_database_inherits_only_revocations(start, live, engine, models):
    cursor = await deliver_first(start, live, engine)
    models.Base.metadata.drop_all(engine)
    models.Base.metadata.create_all(engine)
    service = await start()
    assert (await read_next(service, cursor)).type == RESYNC
    assert service.gateway.revocations.is_revoked(Grant(user="1"))


async def test_a_restore_causes_a_resync_and_keeps_revocations(start, live, engine):
    cursor = await deliver_first(start, live, engine)
    with engine.begin() as connection:
        connection.exec_driver_sql("UPDATE tidegate_outbox_target SET batch = 0")
    service = await start()
    assert (await read_next(service, cursor)).type == RESYNC
    assert service.gateway.revocations.is_revoked(Grant(user="1"))


@pytest.mark.parametrize("fault", ["open to others", "open to the group", "symbolic link"])
async def test_a_folder_that_is_not_private_is_not_used(start, tmp_path, caplog, fault):
    await (await start()).stop()
    (own,) = (tmp_path / "a").glob("tidegate-*")
    shutil.rmtree(own)
    if fault == "symbolic link":
        (tmp_path / "elsewhere").mkdir(0o700)
        own.symlink_to(tmp_path / "elsewhere")
    else:
        own.mkdir()
        own.chmod(0o707 if fault == "open to others" else 0o770)
    await start()
    assert "only this user can access" in caplog.text
    assert list(own.iterdir()) == []


async def test_a_deleted_folder_is_created_again(start, live, engine, tmp_path):
    service = await start()
    (own,) = (tmp_path / "a").glob("tidegate-*")
    shutil.rmtree(own)
    publish(live, engine, "news")
    await eventually(service.gateway.node.broker.path.exists, 60)
    assert own.stat().st_mode & 0o777 == 0o700


async def test_a_command_needs_a_server_that_uses_the_file(start, engine):
    await (await start()).stop()
    command = Live(engine, metadata=sa.MetaData())
    with pytest.raises(ConfigError, match="no server is using the history file"):
        await asyncio.to_thread(command.gateway.sync.revoke, user="1")
    server = await start()
    try:
        await asyncio.to_thread(command.gateway.sync.revoke, user="1")
        await eventually(lambda: server.gateway.revocations.is_revoked(Grant(user="1")))
    finally:
        await asyncio.to_thread(command.close)
