"""A change in SQLAlchemy's or a driver's internals is refused or reported, or does no harm."""

import functools

import psycopg2.extras
import pytest
import sqlalchemy as sa
from alembic import op
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy.dialects import sqlite
from sqlalchemy.dialects.sqlite.aiosqlite import AsyncAdapt_aiosqlite_cursor
from sqlalchemy.engine.default import DefaultExecutionContext
from sqlalchemy.ext.asyncio import create_async_engine

from tests.live.conftest import engine, live, models
from tests.live.helpers import async_url, collect_misses, item, on_postgres, on_sqlite, take_events
from tidegate import Live
from tidegate._internal.private_names import warn_about_private_name
from tidegate.capture import cursors
from tidegate.capture.sqlalchemy import internals
from tidegate.capture.sqlalchemy.transactions import is_migrating
from tidegate.errors import ConfigError

__all__ = ["engine", "live", "models"]  # fixtures


@pytest.fixture
def watch_with(monkeypatch, models):
    """Returns a function that declares a watch after `_init_compiled` was replaced."""

    def watch(method):
        monkeypatch.setattr(DefaultExecutionContext, "_init_compiled", classmethod(method))
        internals.check_internals.cache_clear()
        Live(sa.create_engine("sqlite://")).watch(models.Item, "items")

    return watch


@pytest.mark.parametrize("keeps_signature", [True, False])
def test_a_traced_execution_context_is_accepted(watch_with, keeps_signature):
    original = DefaultExecutionContext._init_compiled.__func__

    def traced(cls, *args, **options):
        return original(cls, *args, **options)

    watch_with(functools.wraps(original)(traced) if keeps_signature else traced)
    assert internals.check_internals.cache_info().currsize == 1


def test_moved_parameters_are_refused(watch_with):
    def reordered(cls, dialect, connection, driver, options, parameters, compiled):
        raise AssertionError("never called")

    with pytest.raises(ConfigError, match="the same arguments for _init_compiled"):
        watch_with(reordered)


@on_sqlite
def test_an_upsert_that_hides_its_values_is_reported(engine, live, models, monkeypatch):
    insert = sqlite.insert(models.Item).values(id=1, owner_id=1)
    with collect_misses() as misses, engine.begin() as connection:
        connection.execute(insert.on_conflict_do_nothing())
    assert (take_events(engine), misses) == ([item("created", 1)], set())

    def hide_values(context):  # after compiling, as if SQLAlchemy kept them under another name
        clause = context.compiled.statement._post_values_clause
        monkeypatch.setattr(clause, "update_values_to_set", None)

    monkeypatch.setattr(DefaultExecutionContext, "pre_exec", hide_values)
    with collect_misses() as misses, engine.begin() as connection:
        connection.execute(insert.on_conflict_do_update(["id"], set_={"owner_id": 2}))
        monkeypatch.undo()
        assert connection.scalar(sa.select(models.Item.owner_id)) == 2
    assert misses == {("items", "error")}


@on_sqlite
async def test_an_unknown_async_adapter_still_publishes(engine, live, models, request):
    adapter = AsyncAdapt_aiosqlite_cursor
    request.addfinalizer(functools.partial(setattr, adapter, "__name__", adapter.__name__))
    adapter.__name__ = "RenamedCursor"
    async_engine = create_async_engine(async_url(engine.url))
    insert = sa.insert(models.Item).values(owner_id=1, title="tea").returning(models.Item.title)
    async with async_engine.begin() as connection:
        assert (await connection.execute(insert)).all() == [("tea",)]
    await async_engine.dispose()
    assert take_events(engine) == [item("created", 1)]


@on_postgres
def test_writes_in_a_psycopg_pipeline(engine, live, models):
    update = sa.update(models.Item).values(title="tea").where(models.Item.title == "")
    with engine.begin() as connection:
        connection.execute(sa.insert(models.Item).values(owner_id=1, title=""))
    take_events(engine)

    def execute_in_pipeline(cursor, sql, parameters, _context):
        if not sql.startswith("UPDATE items"):
            return False
        with cursor.connection.pipeline():
            cursor.execute("SET LOCAL lock_timeout = 0")  # its result has no columns
            cursor.execute(sql.replace("SET title", f"SET {column}"), parameters)
        return True

    sa.event.listen(engine, "do_execute", execute_in_pipeline)
    column = "title"
    with engine.begin() as connection:
        assert connection.execute(update).rowcount == 1
        assert connection.execute(update).rowcount == 0
    assert take_events(engine) == [item("updated", 1)]
    column = "missing"
    with pytest.raises(sa.exc.ProgrammingError, match="missing"), engine.begin() as connection:
        connection.execute(update)


def test_a_changed_dict_row_is_reported(caplog):
    class Cursor:
        index = {"title": 0, "appended": 1}  # noqa: RUF012
        description = ("title", "appended")

    class ChangedRow(list):
        __module__ = "psycopg2.extras"

        def keys(self):
            return iter(Cursor.index)

    warn_about_private_name.cache_clear()
    row = psycopg2.extras.DictRow(Cursor)
    row[:] = ["tea", 1]
    assert (type(cursors._shorten(row, 1)), caplog.messages) == (psycopg2.extras.DictRow, [])
    for _ in range(2):
        assert dict(cursors._shorten(ChangedRow(row), 1).items()) == {"title": "tea"}
    (warning,) = caplog.messages
    assert "psycopg2 no longer uses DictRow._index" in warning


def test_only_a_running_migration_counts():
    with sa.create_engine("sqlite://", poolclass=sa.NullPool).connect() as connection:
        assert not is_migrating(connection)
        with Operations.context(MigrationContext.configure(connection)):
            assert op.get_bind() is connection
            assert is_migrating(connection)
        assert not is_migrating(connection)
