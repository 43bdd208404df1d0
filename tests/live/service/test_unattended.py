"""Writers report an outbox that no relay empties, and `tidegate outbox flush` empties it."""

import subprocess
import sys
from datetime import timedelta

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from tests.live.helpers import async_url, count_waiting, on_postgres, on_sqlite, sync_url
from tests.live.old_rows import OLD, REMEDY, leave_row
from tests.live.outside_writes import count_rows
from tests.live.routes import publish
from tests.support.servers import wait_until
from tidegate import Live

pytestmark = pytest.mark.slow

SITE = """
import flask, flask_sqlalchemy, sqlalchemy as sa
from tidegate import Live

plain = Live(sa.create_engine({url!r}), metadata=sa.MetaData(), completed_ttl="1ms")
db = flask_sqlalchemy.SQLAlchemy()
live = Live(db, completed_ttl="1ms")

def create_app():
    app = flask.Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = {url!r}
    db.init_app(app)
    return app
"""


@pytest.fixture
def flush(tmp_path, database_url):
    url = sync_url(database_url).render_as_string(hide_password=False)
    (tmp_path / "shop.py").write_text(SITE.format(url=url))
    command = [sys.executable, "-m", *REMEDY.split(), "--app-dir", tmp_path]
    return lambda arguments: subprocess.run(
        [*command, *arguments.split()], capture_output=True, text=True, timeout=100, check=False
    )


@pytest.mark.parametrize(
    ("values", "warnings"),
    [
        ({}, 1),
        ({"status": "delayed", "due_at": OLD}, 1),
        ({"status": "delayed", "due_at": OLD + timedelta(days=1)}, 0),
        ({"status": "dead", "due_at": OLD}, 0),
        ({"created_at": OLD + timedelta(days=1)}, 0),
    ],
    ids=["pending", "due", "not due", "dead", "new"],
)
def test_an_overdue_row_is_reported_once(live, engine, caplog, values, warnings):
    leave_row(live, engine, **{"created_at": OLD} | values)
    writer = Live(engine, metadata=sa.MetaData(), notify="off")
    for _ in range(3):
        publish(writer, engine, "news")
    assert caplog.text.count(REMEDY) == warnings
    assert (count_waiting(engine), count_rows(engine, "outbox_relay")) == (4, 0)


@on_sqlite
def test_the_warning_repeats_after_the_interval(live, engine, caplog):
    writer = Live(engine, metadata=sa.MetaData(), cleanup_interval="100ms")
    leave_row(writer, engine, created_at=OLD)
    wait_until(lambda: publish(writer, engine, "news") or caplog.text.count(REMEDY) > 1, 60)


async def test_an_async_writer_reports_it(live, engine, database_url, caplog):
    leave_row(live, engine, created_at=OLD)
    own = create_async_engine(async_url(database_url))
    writer = Live(own, metadata=sa.MetaData())
    for _ in range(2):
        async with own.begin() as connection:
            await connection.run_sync(writer.publish, "news", "said")
    await own.dispose()
    assert (caplog.text.count(REMEDY), count_waiting(engine)) == (1, 3)


def test_a_locked_table_neither_fails_nor_blocks_the_write(live, engine, caplog):
    caplog.set_level("DEBUG", "tidegate.live")
    locks = {"postgresql": "LOCK tidegate_outbox", "sqlite": "BEGIN EXCLUSIVE"}
    with engine.connect() as blocker:
        with engine.connect() as connection:
            live.publish(connection, "news", "said")
            connection.commit()
            blocker.exec_driver_sql(locks.get(engine.name, "LOCK TABLES tidegate_outbox WRITE"))
        blocker.invalidate()
    assert "Cannot check the outbox" in caplog.text
    assert count_waiting(engine) == 1


@on_postgres
def test_the_check_leaves_the_connection_as_it_was(live, engine):
    publish(live, engine, "news")
    with engine.connect() as connection:
        assert not connection.connection.driver_connection.info.transaction_status
        assert connection.scalar(sa.text("SHOW statement_timeout")) == "0"


@pytest.mark.parametrize(
    ("database_url", "arguments"),
    [("postgresql", "shop:plain"), ("sqlite", "shop:live --flask shop:create_app")],
    indirect=["database_url"],
)
def test_flush_relays_and_cleans_up(live, engine, flush, arguments):
    for _ in range(2):
        leave_row(live, engine, created_at=OLD)
        done = flush(arguments)
        assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
    for table in "outbox", "outbox_history", "outbox_relay":
        assert count_rows(engine, table) == 0
    if engine.name == "postgresql":
        assert count_rows(engine, "broker_event") == 2


@on_sqlite
@pytest.mark.parametrize(
    ("arguments", "status", "advice"),
    [
        ("", 2, "Pass either"),
        ("shop:db", 2, "not a Live"),
        ("shop:live", 2, "Pass --flask"),
        ("shop:plain --timeout 2", 1, "Rows still wait"),
    ],
)
def test_flush_explains_a_failure(live, engine, flush, arguments, status, advice):
    leave_row(live, engine, created_at=OLD, targets="elsewhere")
    done = flush(arguments)
    assert (done.returncode, advice in done.stderr) == (status, True), done.stderr
    assert count_waiting(engine) == 1
