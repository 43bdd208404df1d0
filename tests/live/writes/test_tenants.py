"""Channels of tenants that each have a schema, in SQLAlchemy."""

import uuid

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Mapped, Session, mapped_column

from tests.live.helpers import (
    async_url,
    collect_misses,
    item,
    list_event_sources,
    on_postgres,
    on_sqlite,
    take_events,
)
from tidegate import Live, channel_name
from tidegate.capture.catalog import Catalog
from tidegate.errors import ConfigError
from tidegate.testing import capture_published

pytestmark = pytest.mark.slow

TEMPLATE = "user:{@schema}:{owner_id}"


@pytest.fixture
def watch(engine, models):
    """Watches `Item`, and returns the schemas of two tenants that have the users 1 and 2."""
    prefix = engine.url.database if engine.dialect.name == "mysql" else ""
    schemas = [f"{prefix}north", f"{prefix}South"]

    def watch(template=TEMPLATE, **options):
        Live(engine).watch(models.Item, template, **options)
        own = [models.User.__table__, models.Item.__table__]
        metadata = models.Base.metadata
        metadata.create_all(engine, set(metadata.tables.values()) - set(own))
        for schema in schemas:
            with engine.begin() as connection:
                is_sqlite = engine.dialect.name == "sqlite"
                create = f"ATTACH ':memory:' AS {schema}"
                connection.execute(sa.text(create) if is_sqlite else sa.schema.CreateSchema(schema))
                translate(connection, schema)
                for table in own:
                    table.create(connection)
                table = connection.dialect.identifier_preparer.quote(schema) + ".users"
                connection.exec_driver_sql(f"INSERT INTO {table} VALUES (1), (2)")
        return schemas

    return watch


def translate(connection, schema):
    connection.execution_options(schema_translate_map={None: schema})


def set_path(connection, schema):
    connection.exec_driver_sql(f'SET LOCAL search_path = "{schema}"')


def set_config(connection, schema):
    connection.execute(sa.select(sa.func.set_config("search_path", f'"{schema}"', True)))


def set_on_driver(connection, schema):
    connection.connection.execute(f'SET LOCAL search_path = public, "{schema}"')


def set_in_hook(connection, schema):
    sa.event.listen(connection, "before_cursor_execute", lambda c, *_: set_on_driver(c, schema))


def use(connection, schema):
    connection.exec_driver_sql(f"USE {schema}")


@pytest.mark.parametrize(
    ("database_url", "switch"),
    [
        ("sqlite", translate),
        *(("postgresql", f) for f in (translate, set_path, set_config, set_on_driver, set_in_hook)),
        *(pytest.param("mariadb", f, marks=pytest.mark.backends) for f in (translate, use)),
    ],
    indirect=["database_url"],
)
def test_each_write_names_its_schema(engine, models, watch, switch, caplog):
    schemas, expected = watch(), []
    with Session(engine) as session, session.begin():
        for schema in schemas:
            switch(session.connection(), schema)
            session.add(models.Item(id=1, owner_id=1))
            session.flush()
            session.execute(sa.update(models.Item).values(owner_id=2))
            session.execute(sa.delete(models.Item))
            session.execute(
                sa.insert(models.Item), [{"id": n, "owner_id": 1} for n in range(2, 152)]
            )
            steps = ("created", 1), ("updated", 1), ("updated", 2), ("deleted", 2)
            expected += [item(action, f"{schema}:{owner}") for action, owner in steps]
            expected.append((channel_name(TEMPLATE, schema, 1), "item.changed", {"count": 150}))
    if switch is use:
        engine.dispose()
    assert take_events(engine) == expected
    assert not caplog.records


@on_postgres
@pytest.mark.anyio
async def test_rolled_back_path_is_forgotten(database_url, engine, models, watch):
    north, south = watch()
    other = create_async_engine(async_url(database_url), poolclass=sa.NullPool)
    async with AsyncSession(other) as session, session.begin():
        await session.execute(sa.text(f"SET search_path = {north}"))
        savepoint = await session.begin_nested()
        await session.execute(sa.text(f'SET search_path = "{south}"'))
        await session.execute(sa.insert(models.Item).values(owner_id=2))
        await savepoint.rollback()
        session.add(models.Item(owner_id=1))
    assert take_events(engine) == [item("created", "north:1")]


@on_postgres
@pytest.mark.parametrize("switch", [translate, set_path, set_config, set_on_driver, set_in_hook])
def test_flush_hook_writes_another_tenant(engine, models, watch, switch):
    north, south = watch("user:{@schema}:{owner.id}")
    with engine.begin() as connection:  # so that reading the wrong tenant's owner would show
        connection.exec_driver_sql('DELETE FROM "South".users WHERE id = 1')

    @sa.event.listens_for(models.Item, "after_insert")
    def copy(_mapper, connection, _item):
        switch(connection, south)
        connection.execute(models.Item.__table__.insert().values(id=1, owner_id=2))

    with Session(engine) as session, session.begin():
        switch(session.connection(), north)
        session.add(models.Item(id=1, owner_id=1))
    assert take_events(engine) == [item("created", "north:1"), item("created", "South:2")]


@on_postgres
def test_hook_takes_the_tenant_from_a_statements_options(engine, models, watch):
    schemas = watch()

    @sa.event.listens_for(engine, "before_cursor_execute", named=True)
    def switch(conn, context, **_):
        if schema := context.execution_options.get("tenant"):
            set_on_driver(conn, schema)

    with Session(engine) as session, session.begin():
        for schema in schemas:
            insert = sa.insert(models.Item).values(id=1, owner_id=1)
            session.execute(insert, execution_options={"tenant": schema})
    assert take_events(engine) == [item("created", "north:1"), item("created", "South:1")]


@on_postgres
def test_first_statement_publishes_if_a_hook_sets_the_path(engine, models, watch):
    for owner, schema in enumerate(watch("user:{owner_id}", allow_shared_channels=True), 1):
        with engine.begin() as connection:
            set_in_hook(connection, schema)
            connection.execute(sa.insert(models.Item).values(id=1, owner_id=owner))
    assert take_events(engine) == [item("created", 1), item("created", 2)]


@on_postgres
def test_flushed_statement_that_calls_set_config_publishes(live, engine, models):
    with Session(engine) as session, session.begin():
        session.add(models.Item(owner_id=1, title=sa.func.set_config("app.title", "x", True)))
    assert take_events(engine) == [item("created", 1)]


@on_postgres
@pytest.mark.parametrize("switch", [set_path, set_on_driver])
def test_unmigrated_tenant_can_still_write(engine, models, watch, switch):
    schemas = watch("user:{owner_id}")
    with engine.begin() as connection, collect_misses() as misses:
        connection.exec_driver_sql('ALTER TABLE "South".items DROP owner_id')
        for schema in schemas:
            switch(connection, schema)
            connection.execute(sa.insert(models.Item).values(id=1))
            assert connection.scalar(sa.select(models.Item.id)) == 1
    assert misses == {("items", "permission")}


def changed(owner, count=1):
    return f"user:{owner}", "item.changed", {"count": count}


def test_shared_channel_gets_no_values_from_the_first_write_on(engine, models, watch, caplog):
    schemas = watch([TEMPLATE, "user:{owner_id}"], fields=["title"])
    for key, schema in enumerate(schemas * 2, 1):
        with engine.begin() as connection:
            translate(connection, schema)
            connection.execute(sa.insert(models.Item).values(id=key, owner_id=1, title="private"))
        own = f"user:{schema}:1", "item.created", {"id": key, "title": "private"}
        assert take_events(engine) == [own, changed(1)]
    (record,) = caplog.records
    assert record.levelname == "ERROR"
    assert 'Use "user:{@schema}:{owner_id}"' in record.message


def test_every_kind_of_write_notifies_a_shared_channel(engine, models, watch):
    north, _ = watch("user:{owner_id}", fields=["title"])
    with Session(engine) as session, session.begin():
        translate(session.connection(), north)
        session.add_all([models.Item(id=1, owner_id=1), models.Item(id=2, owner_id=1)])
        session.flush()
        session.execute(sa.update(models.Item).values(owner_id=2))
        session.delete(session.get(models.Item, 1))
    assert take_events(engine) == [changed(1), changed(1), changed(1, 2), changed(2, 2), changed(2)]


def test_suppressed_row_does_not_hide_another_on_a_shared_channel(engine, models, watch):
    north, _ = watch("user:{owner_id}")
    with Session(engine) as session, session.begin():
        translate(session.connection(), north)
        with Live(engine).suppress():
            session.add(models.Item(id=1, owner_id=1))
        session.add(models.Item(id=2, owner_id=1))
    assert take_events(engine) == [changed(1)]


def test_removal_is_announced_on_a_shared_channel(engine, models, watch):
    for schema in watch("user:{owner_id}", reauthorize=True):
        with engine.begin() as connection:
            translate(connection, schema)
            connection.execute(sa.insert(models.Item).values(owner_id=1))
        with engine.connect() as connection:
            query = "SELECT frame FROM {}"
            sources = list_event_sources(engine)
            (frame,) = (
                row for name in sources for row in connection.scalars(sa.text(query.format(name)))
            )
        assert b"reauthorize" in bytes(frame)
        assert take_events(engine) == [changed(1)]


def test_allowed_shared_channel_keeps_its_values(engine, models, watch, caplog):
    for schema in watch("user:{owner_id}", allow_shared_channels=True):
        with engine.begin() as connection:
            translate(connection, schema)
            connection.execute(sa.insert(models.Item).values(id=1, owner_id=1))
    assert take_events(engine) == [item("created", 1)] * 2
    assert not caplog.records


def test_channel_with_a_uuid_keeps_its_values(engine, models, watch):
    class Note(models.Base):
        __tablename__ = "notes"
        id: Mapped[int] = mapped_column(primary_key=True)
        owner: Mapped[uuid.UUID]

    Live(engine).watch(Note, ["owner:{owner}", "note:{id}"])
    for schema in watch():
        with engine.begin() as connection:
            translate(connection, schema)
            Note.__table__.create(connection)
            connection.execute(sa.insert(Note).values(id=1, owner=uuid.uuid4()))
    assert [event[1] for event in take_events(engine)] == ["note.created", "note.changed"] * 2


def test_only_public_is_a_tenant_beside_copies_of_its_table(engine, models, watch, caplog):
    north, _ = watch("user:{owner_id}")
    with engine.begin() as connection:
        models.User.__table__.create(connection)
        models.Item.__table__.create(connection)
        connection.execute(sa.insert(models.User).values(id=1))
        connection.execute(sa.insert(models.Item).values(id=1, owner_id=1))
    is_tenant = engine.dialect.name == "postgresql"
    assert take_events(engine) == [changed(1) if is_tenant else item("created", 1)]
    assert ("staging or backup copies" in caplog.text) == is_tenant

    for key, schema in enumerate([north, None], 2):  # until a copy is written too
        with engine.begin() as connection:
            translate(connection, schema)
            connection.execute(sa.insert(models.Item).values(id=key, owner_id=1))
    assert take_events(engine) == [changed(1)] * 2


@pytest.mark.parametrize("database_url", ["postgresql"], indirect=True)
@pytest.mark.parametrize("copy", ["AS TABLE items", "(LIKE items INCLUDING ALL, changed_at date)"])
def test_backup_or_audit_table_beside_public_is_no_tenant(engine, models, copy):
    Live(engine).watch(models.Item, "user:{owner_id}")
    models.Base.metadata.create_all(engine)
    with engine.begin() as connection:
        connection.exec_driver_sql(f"CREATE SCHEMA other; CREATE TABLE other.items {copy}")
        connection.execute(sa.insert(models.User).values(id=1))
    assert write_item(engine, models, 1) == ["item.created"]


def connect_in(engine, schema):
    """Return an engine that starts in a schema which its URL does not name."""
    if engine.dialect.name == "postgresql":
        options = {"options": f"-csearch_path={schema},public"}
        return sa.create_engine(engine.url, connect_args=options, poolclass=sa.NullPool)
    url = engine.url._replace(database=None)
    options = {"database": schema} if schema else {}
    return sa.create_engine(url, connect_args=options, poolclass=sa.NullPool)


def write_item(engine, models, key, switch=None, schema=None):
    with capture_published() as events, engine.begin() as connection:
        if switch:
            switch(connection, schema)
        connection.execute(sa.insert(models.Item).values(id=key, owner_id=1))
    return [event.type for event in events]


@pytest.mark.parametrize(
    "database_url",
    ["postgresql", pytest.param("mariadb", marks=pytest.mark.backends)],
    indirect=True,
)
def test_default_schema_with_the_outbox_is_no_tenant(engine, models, watch, caplog, monkeypatch):
    north, south = watch("user:{owner_id}")
    own = connect_in(engine, north)
    with own.begin() as connection:
        translate(connection, north)
        models.Base.metadata.tables["tidegate_outbox"].create(connection)
    assert write_item(own, models, 1) == ["item.created"]
    with monkeypatch.context() as patch:  # later writes do not look for the outbox again
        patch.delattr(Catalog, "has_outbox")
        assert write_item(own, models, 2) == ["item.created"]
    assert not [record for record in caplog.records if record.levelname == "ERROR"]
    assert write_item(own, models, 3, translate, south) == ["item.changed"]


@on_postgres
def test_default_schema_without_the_outbox_is_a_tenant(engine, models, watch):
    north, _ = watch("user:{owner_id}")
    assert write_item(connect_in(engine, north), models, 1) == ["item.changed"]


@pytest.mark.backends
@pytest.mark.parametrize("database_url", ["mariadb"], indirect=True)
def test_database_that_use_selects_is_a_tenant(engine, models, watch):
    north, _ = watch("user:{owner_id}")
    with engine.begin() as connection:
        translate(connection, north)
        models.Base.metadata.tables["tidegate_outbox"].create(connection)
    assert write_item(connect_in(engine, None), models, 1, use, north) == ["item.changed"]


def test_only_schema_with_the_table_is_no_tenant(engine, models, watch, caplog):
    north, _ = watch("user:{owner_id}")
    with engine.begin() as connection:  # so that no other test's table on the server is a copy
        connection.exec_driver_sql(f"ALTER TABLE {north}.items ADD c{uuid.uuid4().hex} text")
        translate(connection, north)
        connection.execute(sa.insert(models.Item).values(id=1, owner_id=1))
    assert take_events(engine) == [item("created", 1)]
    assert not caplog.records


def test_tenants_with_different_columns_are_noticed_at_the_second(engine, models, watch):
    schemas = watch("user:{owner_id}")
    with engine.begin() as connection:
        other = connection.dialect.identifier_preparer.quote(schemas[1])
        connection.exec_driver_sql(f"ALTER TABLE {other}.items ADD sku text")
    for schema in schemas:
        with engine.begin() as connection:
            translate(connection, schema)
            connection.execute(sa.insert(models.Item).values(id=1, owner_id=1))
    assert take_events(engine)[1:] == [changed(1)]


@on_postgres
@pytest.mark.parametrize("other", ["TABLE items (sku text)", "VIEW items AS TABLE public.items"])
def test_unrelated_table_of_the_same_name_is_no_tenant(live, engine, models, caplog, other):
    with engine.begin() as connection:
        connection.exec_driver_sql(f"CREATE SCHEMA other CREATE {other}")
        connection.execute(sa.insert(models.Item).values(owner_id=1))
    assert take_events(engine) == [item("created", 1)]
    assert not caplog.records


def test_default_schema_has_its_name(engine, models):
    Live(engine).watch(models.User, "{@schema}")
    models.Base.metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(sa.insert(models.User).values(id=1))
    assert take_events(engine) == [(engine.dialect.default_schema_name, "user.created", {"id": 1})]


@on_sqlite
@pytest.mark.parametrize("template", ["a:{@database}", "a:{@tenant}", "a:{owner.@schema}"])
def test_unknown_location_is_rejected(engine, models, template):
    with pytest.raises(ConfigError, match="@schema"):
        Live(engine).watch(models.Item, template)
