"""Unusual statements and mappings keep their results under `Live.watch`, and publish."""

import uuid

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects import mysql, sqlite
from sqlalchemy.orm import Session, mapped_column, relationship
from sqlalchemy.orm.exc import StaleDataError

from tests.live.helpers import collect_misses, item, on_postgres, on_sqlite, take_events

on_mariadb = pytest.mark.parametrize(
    "database_url", [pytest.param("mariadb", marks=pytest.mark.backends)], indirect=True
)


@pytest.fixture
def items(live, engine, models):
    """The table, with the rows 1 and 2 of the users 1 and 2."""
    with live.suppress(), engine.begin() as connection:
        connection.execute(sa.insert(models.Item), [{"owner_id": 1}, {"owner_id": 2}])
    return models.Item.__table__


def test_a_stale_bulk_update_publishes_the_rows_that_it_wrote(engine, items, models):
    with Session(engine) as session, session.begin(), pytest.raises(StaleDataError):
        session.execute(sa.update(models.Item), [{"id": 1, "title": "a"}, {"id": 9, "title": "b"}])
    assert take_events(engine) == [item("updated", 1)]


@on_sqlite
def test_a_rejected_batch_publishes_the_rows_that_it_wrote(engine, items):
    update = sa.update(items).where(items.c.owner_id == sa.bindparam("owner"))
    with engine.begin() as connection, pytest.raises(sa.exc.IntegrityError):
        connection.execute(update, [{"owner": 1, "title": "a"}, {"owner": 2, "title": None}])
    assert item("updated", 1) in take_events(engine)


@on_sqlite
def test_each_inserted_row_sees_the_earlier_ones(engine, items):
    count = sa.select(sa.func.count()).select_from(items).scalar_subquery()
    with engine.begin() as connection:
        connection.execute(sa.insert(items).values(title=count), [{"owner_id": 1}] * 2)
        assert connection.scalars(sa.select(items.c.title).where(items.c.id > 2)).all() == [
            "2",
            "3",
        ]
    assert take_events(engine) == [item("created", 1, 3), item("created", 1, 4)]


@on_sqlite
def test_insert_returns_only_requested_columns(engine, items):
    insert = sa.insert(items).values([{"owner_id": 1}])
    with engine.begin() as connection:
        assert not connection.execute(insert).returns_rows
        assert connection.execute(insert.returning(sa.literal_column("*"))).all() == [(4, 1, "")]
    assert take_events(engine) == [item("created", 1, 3), item("created", 1, 4)]


@on_sqlite
def test_an_engine_without_batched_inserts(engine, items):
    other = sa.create_engine(engine.url, use_insertmanyvalues=False, poolclass=sa.NullPool)
    with other.begin() as connection:
        connection.execute(sa.insert(items), [{"owner_id": 1}, {"owner_id": 2}])
    assert take_events(engine) == [item("created", 1, 3), item("created", 2, 4)]


@on_mariadb
def test_mariadb_keeps_the_row_count_and_the_last_id(engine, items):
    upsert = mysql.insert(items).values(id=1).on_duplicate_key_update(title="a")
    with engine.begin() as connection:
        assert connection.execute(upsert).rowcount == 2
        assert connection.execute(sa.insert(items).values([{"owner_id": 2}])).lastrowid == 3
    assert take_events(engine) == [item("updated", 1), item("created", 2, 3)]


@on_sqlite
def test_an_upsert_may_compute_its_key_from_a_parameter(engine, items):
    upsert = sqlite.insert(items).values(id=sa.func.abs(sa.bindparam("key")))
    with collect_misses() as misses, engine.begin() as connection:
        connection.execute(upsert.on_conflict_do_update(["id"], set_={"owner_id": 2}), {"key": -1})
    assert (take_events(engine), misses) == ([item("updated", 2)], {("items", "condition")})


@on_postgres
def test_columns_and_tables_that_a_statement_only_names(engine, items):
    first = sa.select(sa.literal(1).label("id")).cte("chosen")
    update = sa.update(items).add_cte(first).where(sa.text("id IN (SELECT id FROM chosen)"))
    both = sa.tuple_(items.c.owner_id, items.c.title)
    for values in {sa.column("owner_id"): 2}, {both: sa.tuple_(1, "a")}:
        with engine.begin() as connection:
            connection.execute(update.values(values))
        assert sorted(take_events(engine)) == [item("updated", 1), item("updated", 2)]


@on_sqlite
def test_a_key_that_the_database_spells_differently(live, engine, models):
    class Note(models.Base):
        __tablename__ = "notes"
        id = mapped_column(sa.Uuid(as_uuid=False), primary_key=True)
        team, user = mapped_column(sa.Integer), mapped_column(sa.Integer)

    live.watch(Note, ["team:{team}", "member:{user}"])
    models.Base.metadata.create_all(engine)
    with Session(engine, expire_on_commit=False) as session:
        session.add(note := Note(id=uuid.uuid4().hex, team=1, user=1))
        session.commit()
        take_events(engine)
        note.user = 2
        session.commit()
    assert {event[0] for event in take_events(engine)} == {"team:1", "member:1", "member:2"}


@on_sqlite
def test_core_writes_work_before_a_related_class_is_imported(live, engine, models):
    class Shelf(models.Base):
        __tablename__ = "shelves"
        id = mapped_column(sa.Integer, primary_key=True)
        books = relationship("Book")

    with engine.begin() as connection:
        connection.execute(sa.insert(models.Item.__table__).values(owner_id=1))

    class Book(models.Base):
        __tablename__ = "books"
        id = mapped_column(sa.ForeignKey(Shelf.id), primary_key=True)

    with Session(engine) as session, session.begin():
        session.add(models.Item(owner_id=2))
    assert take_events(engine) == [item("created", 1), item("created", 2, 2)]


@on_sqlite
def test_a_concrete_subclass_may_lack_the_watched_columns(live, engine, models):
    class Note(models.Base):
        __tablename__ = "notes"
        id = mapped_column(sa.Integer, primary_key=True)
        team = mapped_column(sa.Integer)

    class Draft(Note):
        __tablename__ = "drafts"
        __mapper_args__ = {"concrete": True}  # noqa: RUF012
        id = mapped_column(sa.Integer, primary_key=True)

    live.watch(Note, "team:{team}")
    models.Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add_all([Note(team=1), Draft()])
    assert take_events(engine) == [("team:1", "note.created", {"id": 1})]


@on_sqlite
def test_an_insert_may_return_an_object_or_an_expression(engine, items, models):
    insert = sa.insert(models.Item).values(owner_id=1)
    with Session(engine) as session, session.begin():
        assert session.execute(insert.returning(models.Item)).scalar_one().id == 3
        assert session.execute(insert.returning(models.Item.owner_id + 1)).all() == [(2,)]
        upsert = sqlite.insert(models.Item).values(id=2)
        upsert = upsert.on_conflict_do_update(["id"], set_={"title": "a"}).returning(models.Item)
        assert session.scalars(upsert).one().title == "a"
    assert take_events(engine) == [
        item("created", 1, 3),
        item("created", 1, 4),
        item("updated", 2, 2),
    ]


@on_postgres
def test_a_key_of_another_type_than_its_column(live, engine, models):
    class Note(models.Base):
        __tablename__ = "notes"
        id = mapped_column(sa.Text, primary_key=True)

    live.watch(Note, "notes")
    models.Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add(Note(id=7))
    assert take_events(engine) == [("notes", "note.created", {"id": "7"})]
