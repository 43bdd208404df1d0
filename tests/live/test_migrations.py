"""Tidegate's tables under Alembic and under tools that cover a whole database."""

import asyncio
import hashlib
import io
import re
import subprocess
import sys
from pathlib import Path

import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata, produce_migrations, render_python_code
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy.orm import Session
from typer.testing import CliRunner

import tidegate.events.sql.schema
import tidegate.live.schema
from tests.live.helpers import item, on_postgres, take_events
from tidegate import Gateway, Live
from tidegate.cli.commands.db import db
from tidegate.errors import SchemaMismatch
from tidegate.events.sql import outbox_metadata, upgrade

FUNCTIONS = sa.text("""
SELECT (SELECT count(*) FROM pg_proc WHERE starts_with(proname, 'tidegate_'))
    + (SELECT count(*) FROM pg_class WHERE starts_with(relname, 'tidegate_') AND relkind = 'c')""")


def generate(engine, metadata, **options):
    with engine.connect() as connection:
        script = produce_migrations(MigrationContext.configure(connection, opts=options), metadata)
    return render_python_code(script.upgrade_ops), render_python_code(script.downgrade_ops)


def read_long_migration():
    """Return both directions as release 0.9.0 generated them for `outbox_metadata`."""
    return Path(__file__).with_name("long_migration.txt").read_text("utf-8").split("\n---\n")


def migrate(engine, code):
    with engine.begin() as connection:
        names = {"sa": sa, "mysql": sa.dialects.mysql, "tidegate": tidegate}
        exec(
            f"if True:\n    {code}",
            names | {"op": Operations(MigrationContext.configure(connection))},
        )


def compare(engine, metadata, **options):
    options |= {"compare_type": True, "compare_server_default": True}
    with engine.connect() as connection:
        return compare_metadata(MigrationContext.configure(connection, opts=options), metadata)


def list_leftovers(engine, schema=None):
    """Return the tables, and the number of Tidegate's functions and types."""
    with engine.connect() as connection:
        functions = connection.scalar(FUNCTIONS) if engine.dialect.name == "postgresql" else 0
        return sorted(sa.inspect(connection).get_table_names(schema)), functions


def drop_every_table(engine):
    found = sa.MetaData()
    found.reflect(engine)
    found.drop_all(engine)


def watch_items(engine, models, **options):
    """Add Tidegate to an application whose own tables exist."""
    models.Base.metadata.create_all(engine)
    Live(engine, **options).watch(models.Item, channel="user:{id}")
    return models.Base.metadata


def assert_publishes(engine, models):
    with Session(engine) as session, session.begin():
        session.add(models.Item(id=1))
    assert take_events(engine) == [item("created", 1)]


def test_the_generated_migration_is_one_call_each_way(engine, models):
    metadata = watch_items(engine, models)
    up, down = generate(engine, metadata)
    assert list_calls(up, down) == [
        "tidegate.live.schema.upgrade(op, version=1)",
        "tidegate.live.schema.downgrade(op, version=0)",
    ]
    for _ in range(2):
        migrate(engine, up)
    assert compare(engine, metadata) == []
    assert_publishes(engine, models)
    migrate(engine, down)
    assert list_leftovers(engine) == (["items", "users"], 0)


def test_migrations_that_list_the_tables_keep_working(engine, models):
    up, down = read_long_migration()
    assert "op.create_table('tidegate_outbox'" in up
    metadata = watch_items(engine, models)
    migrate(engine, f"{up}\n    tidegate.live.schema.install(op, schema=None)")
    assert compare(engine, metadata) == []
    assert_publishes(engine, models)
    migrate(engine, f"tidegate.live.schema.uninstall(op, schema=None)\n    {down}")
    assert list_leftovers(engine) == (["items", "users"], 0)


def test_completing_the_tables_is_reversed_without_dropping_the_outbox(live, engine, models):
    models.Base.metadata.tables["tidegate_outbox_job"].drop(engine)
    up, down = generate(engine, models.Base.metadata)
    migrate(engine, up)
    assert compare(engine, models.Base.metadata) == []
    migrate(engine, down)
    assert {"tidegate_outbox", "tidegate_outbox_job"} & {*list_leftovers(engine)[0]} == {
        "tidegate_outbox"
    }


@pytest.mark.parametrize(
    ("dialect", "digest"),
    [
        ("sqlite", "c6c925ed26ae3b3f"),
        ("postgresql", "522ff6437dd9c416"),
        ("mysql", "d9e2118b3f848160"),
    ],
)
def test_the_tables_of_version_1_never_change(dialect, digest):
    """Applications' migrations depend on them. To change a table, add a version."""
    output = io.StringIO()
    options = {"as_sql": True, "output_buffer": output}
    op = Operations(MigrationContext.configure(dialect_name=dialect, opts=options))
    tidegate.live.schema.upgrade(op, version=1)
    lines = re.findall(
        r"^CREATE (?:TABLE|INDEX).*?(?:;|\\073)", output.getvalue(), re.DOTALL | re.MULTILINE
    )
    # Sorted, because SQLAlchemy's releases order a table's options differently.
    words = sorted(re.sub(r"\)(?=[A-Z])", ") ", " ".join(lines)).split())
    assert hashlib.sha256(" ".join(words).encode()).hexdigest()[:16] == digest


@pytest.mark.parametrize("module", [tidegate.live.schema, tidegate.events.sql.schema])
def test_an_unknown_version_is_refused(module):
    for function in (module.upgrade, module.downgrade):
        with pytest.raises(SchemaMismatch, match=r"version 2 .* Upgrade Tidegate"):
            function(None, version=2)


def list_calls(*directions):
    return [line.strip() for code in directions for line in code.splitlines()[1:-1]]


def test_a_bus_gets_only_its_tables_with_one_call_each_way(engine):
    metadata = merge(outbox_metadata(sa.MetaData()))
    up, down = generate(engine, metadata)
    assert list_calls(up, down) == [
        "tidegate.events.sql.schema.upgrade(op, version=1)",
        "tidegate.events.sql.schema.downgrade(op, version=0)",
    ]
    for _ in range(2):
        migrate(engine, up)
    assert list_leftovers(engine) == (sorted(metadata.tables), 0)
    assert compare(engine, metadata) == []
    migrate(engine, down)
    assert list_leftovers(engine) == ([], 0)


def test_a_bus_with_the_long_migration_shows_no_difference(engine):
    migrate(engine, read_long_migration()[0])
    assert compare(engine, outbox_metadata(sa.MetaData())) == []


@pytest.mark.parametrize("rejected", ["tidegate_", "tidegate_inbox", "tidegate_outbox_status"])
def test_a_bus_follows_alembics_filter(engine, rejected):
    def include(_object, name, *_):
        return not name.startswith(rejected)

    metadata = outbox_metadata(sa.MetaData())
    up, _ = generate(engine, metadata, include_object=include)
    assert "schema.upgrade" not in up
    assert f"'{rejected}" not in up
    migrate(engine, up)
    assert compare(engine, metadata, include_object=include) == []


@pytest.mark.parametrize("is_deployed", [False, True])
@pytest.mark.parametrize("addition", ["column", "index"])
def test_an_addition_to_the_tables_of_a_bus_is_migrated(engine, addition, is_deployed):
    metadata = outbox_metadata(sa.MetaData())
    if is_deployed:
        metadata.create_all(engine)
    history = metadata.tables["tidegate_outbox_history"]
    if addition == "column":
        history.append_column(sa.Column("our_own", sa.Integer))
    else:
        sa.Index("our_own", history.c.slot)
    up, _ = generate(engine, metadata)
    assert "our_own" in up
    migrate(engine, up)
    assert compare(engine, metadata) == []


def test_a_naming_convention_keeps_the_migration_of_a_bus_short(engine):
    convention = {"pk": "pk_%(table_name)s", "ix": "ix_%(column_0_label)s"}
    metadata = outbox_metadata(sa.MetaData(naming_convention=convention))
    up, _ = generate(engine, metadata)
    assert list_calls(up) == ["tidegate.events.sql.schema.upgrade(op, version=1)"]
    migrate(engine, up)
    assert compare(engine, metadata) == []


@on_postgres
def test_live_adds_the_rest_to_the_tables_of_a_bus(engine, models):
    migrate(engine, "tidegate.events.sql.schema.upgrade(op, version=1)")
    metadata = outbox_metadata(watch_items(engine, models))
    before = list_leftovers(engine)
    up, down = generate(engine, metadata)
    assert list_calls(up) == ["tidegate.live.schema.install(op)"]
    migrate(engine, up)
    assert compare(engine, metadata) == []
    assert_publishes(engine, models)
    migrate(engine, down)
    assert list_leftovers(engine) == before


def test_a_table_of_both_a_bus_and_live_gets_lives_migration(engine):
    metadata = outbox_metadata(sa.MetaData())
    Live(engine, metadata=metadata)
    up, _ = generate(engine, metadata)
    assert list_calls(up) == ["tidegate.live.schema.upgrade(op, version=1)"]


@on_postgres
@pytest.mark.parametrize("actual", ["alias", "Zoë's new"])
def test_the_migration_of_a_bus_creates_its_schema(engine, actual):
    translating = engine.execution_options(schema_translate_map={"alias": actual})
    metadata = outbox_metadata(sa.MetaData(schema="alias"))
    up, down = generate(translating, metadata)
    migrate(translating, up)
    assert len(list_leftovers(engine, actual)[0]) == 12
    assert compare(translating, metadata) == []
    migrate(translating, down)
    assert list_leftovers(engine, actual) == ([], 0)


def test_the_migration_of_a_bus_runs_offline():
    output = io.StringIO()
    options = {"as_sql": True, "output_buffer": output}
    op = Operations(MigrationContext.configure(dialect_name="postgresql", opts=options))
    tidegate.events.sql.schema.upgrade(op, version=1, schema="plumbing")
    assert output.getvalue().count("CREATE TABLE plumbing.tidegate_") == 12
    assert "CREATE INDEX tidegate_outbox_status" in output.getvalue()
    assert "broker" not in output.getvalue()


@on_postgres
def test_a_migration_in_another_schema(engine, models):
    schema = "Zoë's; :live %"
    with engine.begin() as connection:
        connection.execute(sa.schema.CreateSchema(schema))
    metadata = watch_items(engine, models, schema=schema)
    up, down = generate(engine, metadata)
    migrate(engine, up)
    assert "tidegate_broker_event" in list_leftovers(engine, schema)[0]
    assert compare(engine, metadata) == compare(engine, metadata, include_schemas=True) == []
    migrate(engine, down)
    assert list_leftovers(engine, schema) == ([], 0)


def test_check_is_clean_after_db_upgrade(engine, models, database_url):
    asyncio.run(upgrade(database_url))
    assert compare(engine, outbox_metadata(sa.MetaData())) == []
    assert compare(engine, watch_items(engine, models)) == []


def test_uninstall_by_hand(live, engine, models):
    sa.Table("tidegate_notes", sa.MetaData(), sa.Column("id", sa.Integer)).create(engine)
    script = CliRunner().invoke(db, ["sql", "--dialect", engine.dialect.name, "--drop"]).stdout
    for _ in range(2):
        with engine.begin() as connection:
            for statement in script.split(";")[:-1]:
                connection.exec_driver_sql(statement)
        assert list_leftovers(engine) == (["items", "tidegate_notes", "users"], 0)


def test_a_backup_without_the_tables_is_restored(engine, models):
    watch_items(engine, models).create_all(engine)
    backup = sa.MetaData()
    backup.reflect(engine, only=lambda name, _: not name.startswith("tidegate_"))
    assert sorted(backup.tables) == ["items", "users"]
    drop_every_table(engine)
    assert list_leftovers(engine)[0] == []
    migrate(engine, "tidegate.live.schema.upgrade(op, version=1)")
    backup.create_all(engine)
    assert_publishes(engine, models)
    drop_every_table(engine)
    migrate(engine, "tidegate.live.schema.downgrade(op, version=0)")
    assert list_leftovers(engine) == ([], 0)


@on_postgres
async def test_upgrade_replaces_functions_that_depend_on_row_types(engine, database_url):
    await upgrade(database_url)
    async with Gateway(database_url, drain_seconds=0) as gateway:
        await gateway.publish("a", "said", 1)
        with engine.begin() as connection:
            for function, table in [
                ("heads(text[])", "channel"),
                ("history(text, bytea, bigint, boolean, integer, integer)", "event"),
                ("page(text, bytea, bigint, boolean, integer, integer)", "event"),
            ]:
                connection.exec_driver_sql(
                    f"DROP FUNCTION tidegate_broker_{function}; "
                    f"CREATE FUNCTION tidegate_broker_{function} RETURNS SETOF "
                    f"tidegate_broker_{table} LANGUAGE sql AS 'TABLE tidegate_broker_{table}'"
                )
            connection.exec_driver_sql("DROP TYPE tidegate_broker_head")
        # Running nodes have prepared such a statement.
        heads = "PREPARE heads AS SELECT name, epoch, head FROM tidegate_broker_heads('{a}')"
        with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as node:
            node.exec_driver_sql(heads)
            before = node.exec_driver_sql("EXECUTE heads").all()
            await upgrade(database_url)
            assert node.exec_driver_sql("EXECUTE heads").all() == before
        assert len((await gateway.history("a")).publications) == 1
    drop_every_table(engine)
    assert list_leftovers(engine)[0] == []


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


@on_postgres
def test_autogenerate_does_not_announce_removals(live, engine, models, caplog):
    with caplog.at_level("INFO", "alembic"):
        compare(engine, models.Base.metadata)
    assert "removed" not in caplog.text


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


def merge(metadata):
    merged = sa.MetaData()
    for table in metadata.tables.values():
        table.to_metadata(merged)
    return merged


def reject_tidegate(_object, name, *_):
    return not str(name).startswith("tidegate_")


@on_postgres
@pytest.mark.parametrize("schema", [None, "public", "Zoë's new"])
@pytest.mark.parametrize(
    ("combine", "options"),
    [
        (merge, {}),
        (lambda metadata: [sa.MetaData(), metadata], {"include_schemas": True}),
        (lambda metadata: metadata, {"include_object": reject_tidegate}),
    ],
    ids=["merged", "listed", "filtered"],
)
def test_the_migration_is_complete(engine, models, schema, combine, options):
    metadata = combine(watch_items(engine, models, schema=schema))
    up, down = generate(engine, metadata, **options)
    migrate(engine, up)
    assert {"tidegate_outbox", "tidegate_broker_event"} < {*list_leftovers(engine, schema)[0]}
    assert compare(engine, metadata, **options) == []
    migrate(engine, down)
    assert list_leftovers(engine) == (["items", "users"], 0)


@on_postgres
def test_the_migration_follows_schema_translation(engine):
    translating = engine.execution_options(schema_translate_map={"alias": "actual"})
    metadata = sa.MetaData(schema="alias")
    Live(translating, metadata=metadata)
    up, down = generate(translating, metadata)
    migrate(translating, up)
    assert {"tidegate_outbox", "tidegate_broker_event"} < {*list_leftovers(engine, "actual")[0]}
    assert compare(translating, metadata) == []
    migrate(translating, down)
    assert list_leftovers(engine, "actual") == ([], 0)


@on_postgres
def test_create_all_and_drop_all_of_merged_metadata(engine, models):
    merged = merge(watch_items(engine, models))
    merged.create_all(engine)
    assert "tidegate_broker_event" in list_leftovers(engine)[0]
    merged.drop_all(engine)
    assert list_leftovers(engine) == ([], 0)


@on_postgres
def test_a_function_of_a_later_release_is_added_by_its_owner(live, engine, models):
    metadata, complete = models.Base.metadata, list_leftovers(engine)
    with engine.begin() as connection:
        connection.exec_driver_sql("DROP FUNCTION tidegate_broker_store")
        connection.exec_driver_sql("SET LOCAL ROLE pg_monitor")
        assert compare_metadata(MigrationContext.configure(connection), metadata) == []
    for code in generate(engine, metadata):  # the downgrade must keep the broker's history
        migrate(engine, code)
        assert list_leftovers(engine) == complete


@pytest.mark.parametrize(
    "add", ["tidegate.Live(engine, metadata=metadata)", "tidegate.events.outbox_metadata(metadata)"]
)
def test_the_models_may_be_imported_before_alembic(add):
    script = f"""
import sqlalchemy as sa, tidegate.events
engine, metadata = sa.create_engine("sqlite://"), sa.MetaData()
{add}
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
print(compare_metadata(MigrationContext.configure(engine.connect()), metadata))
"""
    output = subprocess.check_output([sys.executable, "-c", script], text=True, timeout=100)
    assert output == "[('upgrade_tidegate', None)]\n"
