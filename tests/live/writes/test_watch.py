"""`Live.watch` and `Live.publish`: which outbox rows a transaction commits."""

import enum
import subprocess
import sys
import uuid

import pytest
import sqlalchemy as sa
import sqlmodel
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import (
    Mapped,
    Session,
    mapped_column,
    relationship,
    scoped_session,
    sessionmaker,
)

from tests.live.helpers import async_url, item, on_postgres, on_sqlite, take_events
from tests.support.manual import ROOT, fences
from tidegate import Live, TidegateError
from tidegate.errors import ConfigError, SchemaMismatch, TxRequired
from tidegate.live.channels import encode_channel
from tidegate.testing import capture_published


def test_insert_update_move_and_delete_of_an_expired_row(live, engine, models):
    with Session(engine) as session:
        session.add(row := models.Item(owner_id=1, title="secret"))
        for name, value, expected in (
            ("title", "secret", [item("created", 1)]),
            ("title", "new", [item("updated", 1)]),
            ("owner_id", 2, [item("updated", 1), item("updated", 2)]),
            ("owner_id", None, [item("updated", 2)]),
            ("title", "unowned", []),
            ("owner", session.get(models.User, 1), [item("updated", 1)]),
            ("owner_id", models.Item.owner_id + 1, [item("updated", 1), item("updated", 2)]),
        ):
            setattr(row, name, value)
            session.commit()
            assert take_events(engine) == expected, (name, value)
        row.title = row.title
        session.commit()
        session.delete(row)
        session.commit()
    assert take_events(engine) == [item("deleted", 2)]


async def test_async_session(live, engine, models, database_url):
    other = create_async_engine(async_url(database_url), poolclass=sa.NullPool)
    async with AsyncSession(other) as session:
        session.add(row := models.Item(owner_id=1))
        await session.commit()
        row.owner_id = 2
        await session.commit()
        assert live.publish(session, "news", "posted", [1]) is None
        await session.commit()
        live.publish(session, "news", "undone")
        await session.rollback()
        await session.delete(row)
        await session.commit()
    assert take_events(engine) == [
        *(item("created", 1), item("updated", 1), item("updated", 2)),
        *(("news", "posted", [1]), item("deleted", 2)),
    ]


def test_a_flush_adds_only_one_insert(live, engine, models):
    statements, rows = [], 1500
    with Session(engine) as session:
        session.add_all(items := [models.Item(id=n + 1, owner_id=1) for n in range(rows)])
        session.flush()
        sa.event.listen(engine, "before_cursor_execute", lambda *a: statements.append((a[2], a[5])))
        for loaded in items:
            loaded.title = "changed"
        session.add(models.Item(id=rows + 1))
        live.publish(session, "news", "done")
        session.commit()
    own, (_, is_repeated) = statements[:-1], statements[-1]
    reads = [] if engine.dialect.update_returning else ["SELECT"]
    assert sorted(sql.split()[0] for sql, _ in own) == ["INSERT", *reads, "UPDATE"]
    assert is_repeated == (engine.dialect.name == "sqlite")  # which has no round trips
    assert take_events(engine) == [
        *(item(action, 1, n + 1) for action in ("created", "updated") for n in range(rows)),
        ("news", "done", None),
    ]


@pytest.mark.parametrize("database_url", ["mariadb"], indirect=True)
@pytest.mark.backends
def test_a_flush_may_exceed_the_servers_packet_size(live, engine):
    with Session(engine) as session, session.begin():
        for _ in range(20):
            live.publish(session, "news", "large", "x" * 1_000_000)
    assert len(take_events(engine)) == 20


@on_sqlite
def test_an_unwatched_model_adds_no_statement(live, engine, models):
    statements = []
    sa.event.listen(engine, "before_cursor_execute", lambda *a: statements.append(a[2]))
    with Session(engine) as session, session.begin():
        session.add(models.User(id=3))
    assert statements == ["INSERT INTO users (id) VALUES (?)"]


@pytest.mark.slow
def test_an_unwatched_flush_makes_few_more_calls():
    code = "from bench.live_flush import count_added_calls; print(count_added_calls())"
    assert float(subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, timeout=100)) < 150


def test_rollbacks_and_savepoints(live, engine, models):
    with capture_published() as captured, Session(engine) as session:
        for undo in session.rollback, session.close:
            session.add(models.Item(owner_id=1))
            session.flush()
            live.publish(session, "news", "undone")
            undo()
        live.publish(session, "news", "before")
        with pytest.raises(ZeroDivisionError), session.begin_nested():  # noqa: PT012
            with session.begin_nested():
                session.add(models.Item(id=10, owner_id=1))
            live.publish(session, "news", "undone")
            raise ZeroDivisionError
        with session.begin_nested():
            session.add(models.Item(id=11, owner_id=2))
        session.expunge_all()
        with pytest.raises(sa.exc.IntegrityError), session.begin_nested():
            session.add(models.Item(id=11, owner_id=1))
        assert captured == []
        session.commit()
    assert take_events(engine) == captured == [("news", "before", None), item("created", 2, 11)]


def test_a_flush_that_fails_in_a_savepoint(live, engine, models):
    with capture_published() as captured, Session(engine) as session, session.begin():
        live.publish(session, "news", "before")
        with pytest.raises(sa.exc.IntegrityError), session.begin_nested():  # noqa: PT012
            session.add(models.Item(owner_id=1))
            session.flush()
            live.publish(session, "news", "undone")
            session.add(models.User(id=1))
            session.flush()
    assert take_events(engine) == captured == [("news", "before", None)]


@on_sqlite
def test_cascades_and_replaced_keys(live, engine, models):
    class Note(models.Base):
        __tablename__ = "notes"
        id: Mapped[int] = mapped_column(primary_key=True)
        user_id: Mapped[int] = mapped_column(sa.ForeignKey("users.id"))

    models.User.notes = relationship(Note, cascade="all, delete-orphan")
    live.watch(Note, channel="user:{user_id}")
    models.Base.metadata.create_all(engine)
    with Session(engine) as session:
        user = session.get(models.User, 1)
        user.notes, user.items = [Note(id=1), Note(id=2)], [models.Item(id=1)]
        session.commit()
        assert len(take_events(engine)) == 3
        del user.notes[0]
        session.commit()
        assert take_events(engine) == [("user:1", "note.deleted", {"id": 1})]
        session.delete(session.get(models.Item, 1))
        session.add(row := models.Item(id=1, owner_id=2))
        session.commit()
        assert take_events(engine) == [item("updated", 1), item("updated", 2)]
        row.id, row.owner_id = 5, 1
        session.commit()
        assert take_events(engine) == [item("deleted", 2), item("created", 1, 5)]
        session.delete(user)
        session.commit()
    assert sorted(take_events(engine)) == [
        item("updated", 1, 5),
        ("user:1", "note.deleted", {"id": 2}),
    ]


def test_keys_fields_and_inheritance(engine, models):
    class State(enum.Enum):
        OPEN = "open"

    class OrderLine(models.Base):
        __tablename__ = "lines"
        order: Mapped[uuid.UUID] = mapped_column("order_id", primary_key=True, default=uuid.uuid4)
        number: Mapped[int] = mapped_column(primary_key=True)
        shop: Mapped[str] = mapped_column(sa.String(9), server_default="main", deferred=True)
        state: Mapped[State] = mapped_column(default=State.OPEN)
        price: Mapped[int] = mapped_column(deferred=True, deferred_raiseload=True)
        kind: Mapped[str] = mapped_column(sa.String(9))
        __mapper_args__ = {"polymorphic_on": "kind", "eager_defaults": False}  # noqa: RUF012

    live = Live(engine)
    live.watch(OrderLine, ["shop:{shop}", "state:{state}"], fields=["price"])

    class Gift(OrderLine):
        __table__ = sa.Table(
            "gifts",
            models.Base.metadata,
            sa.Column("order_id", sa.Uuid, primary_key=True, key="order"),
            sa.Column("number", sa.Integer, primary_key=True),
            sa.Column("card", sa.Text),
            sa.ForeignKeyConstraint(["order", "number"], ["lines.order_id", "lines.number"]),
        )
        __mapper_args__ = {"polymorphic_identity": "gift", "eager_defaults": False}  # noqa: RUF012

    models.Base.metadata.create_all(engine)
    with Session(engine) as session:
        session.add(gift := Gift(number=1, price=5))
        session.commit()
        key = {"order": str(gift.order), "number": 1}
        channels = "shop:main", "state:open"
        assert take_events(engine) == [
            (c, "order_line.created", key | {"price": 5}) for c in channels
        ]
        gift.card = "For you"
        session.commit()
        assert take_events(engine) == [
            (c, "order_line.updated", key | {"price": 5}) for c in channels
        ]
        gift.shop, gift.price = "other", 6
        session.commit()
    assert [(channel, data) for channel, _, data in take_events(engine)] == [
        ("shop:main", key),  # the former channel does not learn the new price
        ("shop:other", key | {"price": 6}),
        ("state:open", key | {"price": 6}),
    ]


def test_sqlmodel(engine):
    class Base(sqlmodel.SQLModel, registry=sa.orm.registry()):
        pass

    class Hero(Base, table=True):
        id: uuid.UUID = sqlmodel.Field(default_factory=uuid.uuid4, primary_key=True)
        team: str

    Live(engine, metadata=Base.metadata)
    Base.metadata.clear()  # as test suites do
    Hero.__table__.to_metadata(Base.metadata)
    Live(engine).watch(Hero, channel="team:{team}", fields="team", name="member")
    Base.metadata.create_all(engine)
    with sqlmodel.Session(engine) as session:
        session.add(hero := Hero(team="Zoë & co"))
        session.commit()
        data = {"id": str(hero.id), "team": "Zoë & co"}
    assert take_events(engine) == [(encode_channel("team:Zoë & co"), "member.created", data)]


def test_no_two_values_share_a_channel():
    names = ["user:a b", "user:a%20b", "user:" + "x" * 300, "user:\ud800", "user:a@b.c"]
    names.append(encode_channel(names[0]))
    assert len({encode_channel(name) for name in names}) == len(names)
    assert encode_channel("user:a@b.c") == "user:a@b.c"


@on_sqlite
def test_other_kinds_of_transaction(live, engine, models):
    scoped = scoped_session(sessionmaker(binds={models.Base: engine}))
    live.publish(scoped, "news", "scoped")
    sa.event.listen(
        scoped(), "before_commit", lambda committing: live.publish(committing, "news", "hook")
    )
    scoped.commit()
    scoped.remove()
    with engine.begin() as connection, Session(connection) as session:
        live.publish(connection, "news", "core")
        live.publish(session, "news", "borrowed")
    assert [kind for _, kind, _ in take_events(engine)] == ["scoped", "hook", "core", "borrowed"]


@on_sqlite
def test_a_factory_that_watches_again_publishes_once(live, engine, models):
    Live(engine).watch(models.Item, channel="user:{owner_id}")
    with Session(engine) as session, session.begin():
        session.add(models.Item(owner_id=1))
    assert take_events(engine) == [item("created", 1)]


@on_sqlite
def test_another_database_gets_no_rows_but_is_captured(live, engine, models, caplog):
    other = sa.create_engine("sqlite://")
    models.Item.__table__.create(other)
    with capture_published() as captured, Session(other) as session, session.begin():
        session.add(models.Item(owner_id=1))
        live.publish(session, "news", "posted")
    assert captured == [item("created", 1), ("news", "posted", None)]
    assert not caplog.text
    with Session(other) as session, session.begin():
        session.add(models.Item(owner_id=1))
    other.dispose()
    assert "no client will receive them" in caplog.text
    assert take_events(engine) == []


@on_postgres
@pytest.mark.parametrize("driver", ["psycopg2", "psycopg"])
def test_a_tenant_writes_to_the_relays_table(live, engine, models, driver):
    other = sa.create_engine(engine.url.set(drivername=f"postgresql+{driver}"))
    with other.begin() as connection:
        connection.execute(sa.schema.CreateSchema("tenant"))
    tenant = other.execution_options(schema_translate_map={None: "tenant"})
    models.Base.metadata.create_all(tenant)
    with Session(tenant) as session, session.begin():
        session.add(models.Item(owner=models.User(id=1)))
    other.dispose()
    assert take_events(engine) == [("user:1", "item.changed", {"count": 1})]  # it lacks {@schema}


@on_postgres
@pytest.mark.parametrize("level", ["STATEMENT", "ROW"])
def test_the_documented_trigger_sees_raw_sql(engine, models, level):
    Live(engine, metadata=models.Base.metadata)
    models.Base.metadata.create_all(engine)
    page = "docs/guides/watching.md" if level == "STATEMENT" else "docs/reference/watching.md"
    (script,) = (fence.text for fence in fences(ROOT / page) if f"EACH {level}" in fence.text)
    with engine.begin() as connection:
        connection.exec_driver_sql(script)
        connection.execute(sa.insert(models.User), [{"id": 1}, {"id": 2}])
    for statement, owners in (
        ("INSERT INTO items (owner_id, title) VALUES (1, '')", [1]),
        ("UPDATE items SET owner_id = 2", [1, 2]),
        ("DELETE FROM items", [2]),
    ):
        with Session(engine) as session, session.begin():
            session.execute(sa.text(statement))
        assert sorted(take_events(engine)) == [item("changed", owner) for owner in owners]


def test_missing_tables_fail_the_flush(engine, models):
    models.Base.metadata.create_all(engine)
    Live(engine).watch(models.Item, channel="items")
    with Session(engine) as session:
        session.add(models.Item())
        with pytest.raises(SchemaMismatch, match="tables are missing"):
            session.commit()


@on_sqlite
def test_bad_arguments_are_explained(live, engine, models):
    for call, message in (
        (lambda: Live("sqlite://"), "create_engine"),
        (lambda: Live(engine, broker="amqp://x"), "broker URL"),
        (lambda: live.watch(dict, channel="a"), "not a mapped class"),
        (lambda: live.watch(models.Item, channel="user:{owner}"), "no column 'owner'.*owner_id"),
        (lambda: live.watch(models.Item, channel="user:{owner.}"), "template"),
        (lambda: live.watch(models.Item, channel="a:{owner.nope}"), "User has no column 'nope'"),
        (lambda: live.watch(models.Item, channel="a:{title.id}"), "title is not a many-to-one"),
        (lambda: live.watch(models.User, channel="a:{items.id}"), "items is not a many-to-one"),
        (lambda: live.watch(models.Item, channel="a", ignore=["nope"]), "no column 'nope'"),
        (lambda: live.watch(models.Item, "a:{title}", ignore=["title"]), "cannot ignore 'title'"),
        (lambda: live.watch(models.Item, channel=[]), "template"),
        (lambda: live.watch(models.Item, channel="a", fields=["nope"]), "no column 'nope'"),
        (lambda: live.channels(list), "application or router"),
    ):
        with pytest.raises(ConfigError, match=message):
            call()
    with pytest.raises(TxRequired, match="needs a Session"):
        live.publish(engine, "news", "posted")
    with Session(engine) as session, session.begin():
        for event in (
            *(("no channel", "a"), (None, "a"), ("a", "no type"), ("a", "stream_open")),
            *(("a", "a", object()), ("a", "a", "x" * 2**20)),
        ):
            with pytest.raises(TidegateError):
                live.publish(session, *event)
    assert take_events(engine) == []
