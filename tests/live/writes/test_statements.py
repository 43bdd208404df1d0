"""`Live.watch` and statements: their events, their results, their locks and their cost."""

import enum
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects import postgresql, sqlite
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Mapped, Session, aliased, mapped_column, relationship
from sqlalchemy.orm import with_loader_criteria as criteria

from tests.live.helpers import (
    async_url,
    collect_misses,
    item,
    on_each_postgres,
    on_postgres,
    on_sqlite,
    take_events,
)
from tests.live.writes import statements
from tests.live.writes.statements import record_statements, run, with_returning
from tests.support.servers import wait_until
from tidegate import Live

items = statements.items
on_mariadb = pytest.mark.parametrize(
    "database_url", [pytest.param("mariadb", marks=pytest.mark.backends)], indirect=True
)


def test_a_statement_publishes_only_the_rows_that_it_writes(engine, items):
    update = sa.update(items).values(title="new")
    assert run(engine, update.where(items.id == 1, items.title == "other")) == (0, [])
    assert run(engine, update.where(items.id == 9)) == (0, [])
    assert run(engine, update.where(items.id == 1)) == (1, [item("updated", 1)])
    assert run(engine, update.options(criteria(items, items.owner_id == 2))) == (
        1,
        [item("updated", 2, 2)],
    )
    moved = sa.lambda_stmt(lambda: sa.update(items).where(items.id == 1).values(owner_id=2))
    assert run(engine, moved) == (1, [item("updated", 1), item("updated", 2)])
    renumbered = sa.update(items.__table__).where(items.id == 2).values(id=items.id + 5)
    with collect_misses() as misses:
        result = run(engine, renumbered)
    if engine.dialect.update_returning:
        assert (result, misses) == ((1, [item("deleted", 2, 2), item("created", 2, 7)]), set())
    else:
        assert (result, misses) == ((1, [item("deleted", 2, 2)]), {("items", "unknown_keys")})


@with_returning
def test_aliases_joins_and_from_statement(engine, items, models):
    alias = aliased(items)
    assert run(engine, sa.update(alias).where(alias.id > 1).values(title="a"))[1] == [
        item("updated", 2, 2)
    ]
    joined = sa.update(items).where(items.owner_id == models.User.id, models.User.id == 1)
    assert run(engine, joined.values(title=sa.cast(models.User.id, sa.Text)))[1] == [
        item("updated", 1)
    ]
    deleted = sa.delete(items).where(items.title == "a").returning(items)
    assert run(engine, sa.select(items).from_statement(deleted))[1] == [item("deleted", 2, 2)]


@pytest.mark.parametrize("is_joined", [False, True])
def test_an_update_of_an_orm_alias_publishes_to_both_channels(engine, items, models, is_joined):
    alias = aliased(items, name="moved")
    statement = sa.update(alias).where(alias.owner_id == 1).values(owner_id=2)
    # On MariaDB, the ORM's own query for synchronization would name the table beside its alias.
    statement = statement.execution_options(synchronize_session=False)
    if is_joined:
        statement = statement.where(alias.owner_id == models.User.id)
    with collect_misses() as misses:
        assert run(engine, statement) == (1, [item("updated", 1), item("updated", 2)])
    assert misses == set()


@with_returning
def test_an_update_of_an_alias_may_join_its_own_table(engine, items):
    alias = aliased(items, name="moved")
    statement = sa.update(alias).where(alias.id == 1, items.id == alias.id + 1)
    assert run(engine, statement.values(owner_id=2))[1] == [item("updated", 1), item("updated", 2)]


@on_mariadb
def test_an_update_writes_the_table_that_is_joined_to_its_alias(engine, items):
    table = items.__table__
    other = table.alias("other")
    statement = sa.update(other).where(other.c.id == 2, table.c.id == other.c.id - 1)
    moved = statement.values({table.c.owner_id: 2})
    assert run(engine, moved)[1] == [item("updated", 1), item("updated", 2)]


@on_mariadb
def test_an_update_of_a_join_with_a_tstring(engine, items, models):
    table = items.__table__
    statement = sa.update(table.join(models.User.__table__))
    statement = statement.where(sa.tstring(t"{table.c.owner_id} = {1}"))
    moved = statement.values({table.c.owner_id: 2})
    assert run(engine, moved) == (1, [item("updated", 1), item("updated", 2)])


@on_mariadb
def test_a_delete_uses_an_outer_join(engine, items, models):
    table = items.__table__
    users = models.User.__table__
    join = table.outerjoin(users, users.c.id == table.c.owner_id + 1)
    statement = sa.delete(table).using(join).where(users.c.id.is_(None))
    with collect_misses() as misses:
        assert run(engine, statement) == (1, [item("deleted", 2, 2)])
    assert misses == set()


@on_mariadb
def test_a_delete_uses_a_join_that_cannot_be_repeated(engine, items, models):
    table = items.__table__
    join = table.join(models.User.__table__, sa.text("users.id = items.owner_id"))
    statement = sa.delete(table).using(join).where(table.c.owner_id == 2)
    with collect_misses() as misses:
        assert run(engine, statement) == (1, [item("deleted", 2, 2)])
    assert misses == set()


@with_returning
def test_a_random_choice_is_made_once(engine, items):
    other = aliased(items)
    chosen = sa.select(other.id).order_by(sa.func.random()).limit(sa.bindparam("size"))
    statement = sa.update(items.__table__).where(items.id.in_(chosen))
    for number in range(10):
        count, events = run(engine, statement.values(title=str(number)), {"size": 1})
        with engine.connect() as connection:
            key = connection.scalar(sa.select(items.id).filter_by(title=str(number)))
        assert (count, events) == (1, [item("updated", key, key)])


@with_returning
def test_an_insert_keeps_its_result(engine, items):
    insert = {"sqlite": sqlite, "postgresql": postgresql}[engine.dialect.name].insert(items)
    with Session(engine) as session, session.begin():
        assert session.execute(insert.values(owner_id=1)).inserted_primary_key == (3,)
        titles = insert.values(owner_id=1, title="a").returning(items.title)
        assert session.execute(titles).all() == [("a",)]
        assert session.connection().execute(titles).all() == [("a",)]
        assert session.execute(insert.returning(items.title), [{"owner_id": 1}]).all() == [("",)]
        added = session.execute(insert.values([{"owner_id": 1}] * 2))
        assert added.rowcount == 2
        skipped = session.execute(insert.values(id=1, owner_id=2).on_conflict_do_nothing())
        assert skipped.rowcount == 0
        assert skipped.inserted_primary_key is not None
    assert take_events(engine) == [item("created", 1, key) for key in range(3, 9)]


@with_returning
def test_an_upsert_may_repeat_a_key(engine, items):
    insert = {"sqlite": sqlite, "postgresql": postgresql}[engine.dialect.name].insert(items)
    rows = [{"id": 1, "title": "a"}, {"id": 1, "title": "b"}, {"id": 5, "owner_id": 2}]
    rows = [{"owner_id": 1, "title": ""} | row for row in rows]
    for where, last in (None, "created"), (items.title != "never", "updated"):
        upsert = insert.on_conflict_do_update(
            index_elements=["id"], set_={"title": insert.excluded.title}, where=where
        )
        assert run(engine, upsert, rows)[1] == [item("updated", 1), item(last, 2, 5)]


@on_sqlite
def test_replace_notifies_the_channel_of_the_replaced_row(engine, items):
    replace = sa.insert(items).prefix_with("OR REPLACE").values(id=1, owner_id=2)
    assert run(engine, replace)[1] == [item("updated", 1), item("updated", 2)]


@pytest.mark.parametrize(
    "size",
    [101, pytest.param(1200, marks=pytest.mark.slow), pytest.param(40_000, marks=pytest.mark.long)],
)
async def test_many_rows_of_a_channel_publish_one_event(live, engine, models, database_url, size):
    items, other = models.Item, create_async_engine(async_url(database_url), poolclass=sa.NullPool)
    rows = [{"id": n + 1, "owner_id": 1 + (n >= size)} for n in range(size + 100)]
    few = range(size + 1, size + 101)

    def summary(owner, count):
        return [(f"user:{owner}", "item.changed", {"count": count})]

    for statement, parameters, expected in (
        (sa.insert(items), rows, summary(1, size) + [item("created", 2, n) for n in few]),
        (
            sa.update(items).values(title="new"),
            None,
            summary(1, size) + [item("updated", 2, n) for n in few],
        ),
        (sa.update(items).values(owner_id=2), None, summary(1, size) + summary(2, size + 100)),
        (sa.delete(items), None, summary(2, size + 100)),
    ):
        async with AsyncSession(other) as session, session.begin():
            await session.execute(statement, parameters)
        assert sorted(take_events(engine), key=repr) == sorted(expected, key=repr)


@on_postgres
@pytest.mark.parametrize("others", [0, 1500])
def test_a_row_that_starts_to_match_is_not_written_unseen(live, engine, items, others):
    with live.suppress(), engine.begin() as connection:
        connection.exec_driver_sql(
            f"INSERT INTO items (title) SELECT '' FROM generate_series(1, {others})"
        )
        connection.exec_driver_sql("UPDATE items SET title = 'late' WHERE id = 2")

    def start_matching(_connection, _cursor, sql, *_):
        if sql.startswith("UPDATE items SET title=%"):
            with live.suppress(), engine.begin() as other:
                other.exec_driver_sql("UPDATE items SET title = '' WHERE id = 2")

    sa.event.listen(engine, "before_cursor_execute", start_matching)
    count, events = run(engine, sa.update(items).where(items.title == "").values(title="new"))
    assert count == others + 2
    assert sorted(events) == [item("updated", 1), item("updated", 2, 2)]


@on_postgres
def test_locks_are_no_stronger_than_the_statements(engine, items, models):
    with engine.begin() as writer, engine.begin() as other:
        joined = sa.update(items).where(items.owner_id == models.User.id, models.User.id == 1)
        writer.execute(joined.values(title="new"))
        other.exec_driver_sql("SELECT FROM items WHERE id = 1 FOR KEY SHARE NOWAIT")
        other.exec_driver_sql("SELECT FROM items WHERE id = 2 FOR UPDATE NOWAIT")
        other.exec_driver_sql("SELECT FROM users FOR NO KEY UPDATE NOWAIT")


@on_each_postgres
def test_an_upsert_that_waits_for_an_insert_notifies_the_old_channel_or_reports_it(engine, items):
    upsert = postgresql.insert(items).values(id=5, owner_id=2)
    upsert = upsert.on_conflict_do_update(index_elements=["id"], set_={"owner_id": 2})
    waiting = sa.text("SELECT count(*) FROM pg_locks WHERE NOT granted")
    with collect_misses() as misses, ThreadPoolExecutor(1) as thread:
        with engine.begin() as first:
            first.execute(sa.insert(items).values(id=5, owner_id=1))
            second = thread.submit(run, engine, upsert)
            wait_until(lambda: first.scalar(waiting), 60)
        events = second.result(60)[1]
    created, left, entered = item("created", 1, 5), item("updated", 1, 5), item("updated", 2, 5)
    if engine.dialect.server_version_info >= (18,):
        assert (events, misses) == ([created, left, entered], set())
    else:
        assert (events, misses) == ([created, entered], {("items", "race")})


@on_sqlite
def test_a_statement_waits_for_sqlites_write_lock(engine, items):
    impatient = sa.create_engine(engine.url, connect_args={"timeout": 0})
    with engine.begin() as writer, record_statements(impatient) as statements:
        writer.execute(sa.update(items).values(title="first"))
        with pytest.raises(sa.exc.OperationalError, match="locked"):
            run(impatient, sa.delete(items))
    impatient.dispose()
    assert statements == []  # a read would have made it fail at once, whatever its timeout


@with_returning
def test_autocommit(engine, items):
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.execute(sa.update(items).where(items.owner_id == 1).values(owner_id=2))
        assert take_events(engine) == [item("updated", 1), item("updated", 2)]


@on_sqlite
def test_a_mixed_flush_reads_only_before_its_moves(live, engine, models):
    with Session(engine, expire_on_commit=False) as session:
        session.add_all(rows := [models.Item(owner_id=1) for _ in range(30)])
        session.commit()
        for moved, renamed, deleted in zip(*[iter(rows)] * 3, strict=True):
            moved.owner_id, renamed.title = 2, "new"
            session.delete(deleted)
            session.add(models.Item(owner_id=2))
        with record_statements(engine) as statements:
            session.commit()
    assert sum(sql.startswith("SELECT") for sql in statements) == 10
    assert len(take_events(engine)) == 30 + 50


@on_sqlite
def test_statements_on_other_tables_and_ignored_columns_add_no_sql(engine, models):
    Live(engine).watch(models.Item, "user:{owner.id}", ignore=["title"])
    models.Base.metadata.create_all(engine)
    writes = sa.insert(models.User).values(id=1), sa.update(models.Item).values(title="seen")
    with record_statements(engine) as statements, engine.begin() as connection:
        for statement in writes:
            connection.execute(statement)
    assert len(statements) == len(writes)


@on_sqlite
def test_bulk_false_publishes_only_flushes(engine, models):
    Live(engine).watch(models.Item, "user:{owner_id}", bulk=False)
    models.Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add(models.Item(owner=models.User(id=1)))
    assert take_events(engine) == [item("created", 1)]
    with record_statements(engine) as statements, engine.begin() as connection:
        connection.execute(sa.delete(models.Item))
    assert (len(statements), take_events(engine)) == (1, [])


def test_cascades_through_a_tree(engine, models):
    class Node(models.Base):
        __tablename__ = "nodes"
        id: Mapped[int] = mapped_column(primary_key=True)
        parent_id: Mapped[int | None] = mapped_column(sa.ForeignKey("nodes.id", ondelete="CASCADE"))
        name: Mapped[str] = mapped_column(sa.String(9))
        parent = relationship("Node", remote_side="Node.id")

    Live(engine).watch(Node, "under:{parent.name}")
    models.Base.metadata.create_all(engine)
    for key, name in enumerate("abc", 1):
        run(engine, sa.insert(Node).values(id=key, parent_id=key - 1 or None, name=name))
    assert run(engine, sa.update(Node).where(Node.id == 1).values(name="z"))[1] == [
        (f"under:{name}", "node.updated", {"id": 2}) for name in "az"
    ]
    assert run(engine, sa.delete(Node).where(Node.id == 1))[1] == [
        ("under:z", "node.deleted", {"id": 2}),
        ("under:b", "node.deleted", {"id": 3}),
    ]


@on_sqlite
def test_no_stored_value_fails_a_write(engine, models, caplog):
    class State(enum.Enum):
        OPEN = "open"

    class Note(models.Base):
        __tablename__ = "notes"
        id: Mapped[uuid.UUID] = mapped_column(primary_key=True)
        room: Mapped[str] = mapped_column(default="café: 1")
        state: Mapped[State] = mapped_column(default=State.OPEN)
        extra = mapped_column(sa.PickleType)

    live, key = Live(engine), uuid.uuid4()
    live.watch(Note, "room.{room}", fields=["state", "extra"])
    models.Base.metadata.create_all(engine)
    data = [run(engine, sa.insert(Note).values(id=key, extra=1j))[1][0][2]]
    data.append(run(engine, sa.update(Note).values(extra="x" * 2**20))[1][0][2])
    with live.suppress(), engine.begin() as connection:
        connection.exec_driver_sql("UPDATE notes SET state = 'RETIRED', extra = NULL")
    data.append(run(engine, sa.delete(Note))[1][0][2])
    assert data == [{"id": str(key)}] * 3
    assert caplog.text.count("carries only its primary key") == 1


@on_sqlite
def test_the_first_rows_of_a_failed_batch_of_inserts_publish(engine, items):
    rows = [{"id": key, "owner_id": 1} for key in (3, 1, 4)]
    with engine.begin() as connection, pytest.raises(sa.exc.IntegrityError):
        connection.execute(sa.insert(items.__table__), rows)
    events = take_events(engine)
    assert item("created", 1, 3) in events
    assert item("created", 1, 4) not in events


@with_returning
def test_an_updated_key_cascades_to_the_children(engine, models):
    class Team(models.Base):
        __tablename__ = "teams"
        id: Mapped[int] = mapped_column(primary_key=True)
        slug: Mapped[str] = mapped_column(unique=True)

    class Note(models.Base):
        __tablename__ = "notes"
        id: Mapped[int] = mapped_column(primary_key=True)
        team: Mapped[str] = mapped_column(sa.ForeignKey("teams.slug", onupdate="CASCADE"))

    Live(engine).watch(Note, "team:{team}")
    models.Base.metadata.create_all(engine)
    insert = {"sqlite": sqlite, "postgresql": postgresql}[engine.dialect.name].insert(Team)
    run(engine, insert := insert.values(id=1, slug="a"))
    run(engine, sa.insert(Note).values(id=1, team="a"))
    upsert = insert.on_conflict_do_update(index_elements=["id"], set_={"slug": "c"})
    for statement, slugs in (sa.update(Team).values(slug="b"), "ab"), (upsert, "bc"):
        assert run(engine, statement)[1] == [
            (f"team:{slug}", "note.updated", {"id": 1}) for slug in slugs
        ]


@on_postgres
def test_a_number_for_a_text_key(engine, models):
    class Account(models.Base):
        __tablename__ = "accounts"
        id: Mapped[str] = mapped_column(primary_key=True)

    other = sa.create_engine(engine.url.set(drivername="postgresql+psycopg2"))
    Live(other).watch(Account, "account:{id}")
    models.Base.metadata.create_all(engine)
    events = run(other, sa.insert(Account).values(id=7))[1]
    other.dispose()
    assert events == [("account:7", "account.created", {"id": "7"})]
