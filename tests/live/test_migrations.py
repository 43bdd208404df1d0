"""Alembic's autogenerate and Tidegate's tables."""

import asyncio
import subprocess
import sys

import sqlalchemy as sa
from alembic.autogenerate import compare_metadata, produce_migrations, render_python_code
from alembic.migration import MigrationContext
from alembic.operations import Operations

import tidegate.live.schema
from tests.live.helpers import on_postgres
from tidegate import Live
from tidegate.events.sql import upgrade

FUNCTIONS = sa.text("SELECT count(*) FROM pg_proc WHERE starts_with(proname, 'tidegate_')")


def generate(engine, metadata):
    with engine.connect() as connection:
        script = produce_migrations(MigrationContext.configure(connection), metadata)
    return render_python_code(script.upgrade_ops), render_python_code(script.downgrade_ops)


def migrate(engine, code):
    with engine.begin() as connection:
        names = {"sa": sa, "mysql": sa.dialects.mysql, "tidegate": tidegate}
        exec(
            f"if True:\n    {code}",
            names | {"op": Operations(MigrationContext.configure(connection))},
        )


def compare(engine, metadata):
    with engine.connect() as connection:
        return compare_metadata(MigrationContext.configure(connection), metadata)


@on_postgres
def test_a_migration_generated_on_sqlite_runs_on_postgres_and_back(engine, models):
    Live(engine).watch(models.Item, channel="items")
    local = sa.create_engine("sqlite://", poolclass=sa.NullPool)
    up, down = generate(local, models.Base.metadata)
    migrate(local, up)
    migrate(engine, up)
    assert compare(engine, models.Base.metadata) == []
    with engine.begin() as connection:
        connection.execute(sa.text("DROP FUNCTION tidegate_broker_append"))
    assert compare(engine, models.Base.metadata) == [("install_tidegate", None)]
    migrate(engine, down)
    with engine.connect() as connection:
        assert (sa.inspect(connection).get_table_names(), connection.scalar(FUNCTIONS)) == ([], 0)


def test_nothing_is_left_to_migrate_after_create_all(live, engine, models):
    assert compare(engine, models.Base.metadata) == []


def test_tables_are_kept_even_if_env_py_never_imports_tidegate(engine, database_url):
    asyncio.run(upgrade(database_url))
    sa.Table("obsolete", sa.MetaData(), sa.Column("id", sa.Integer)).create(engine)
    script = """
import sys, sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
with sa.create_engine(sys.argv[1]).connect() as connection:
    for action, table in compare_metadata(MigrationContext.configure(connection), sa.MetaData()):
        print(action, table.name)
"""
    command = sys.executable, "-c", script, engine.url.render_as_string(hide_password=False)
    assert subprocess.check_output(command, text=True, timeout=100) == "remove_table obsolete\n"
