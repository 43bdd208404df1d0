"""On PostgreSQL, the queries around a large write take linear time, with or without an index."""

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

from tests.live.helpers import collect_misses, on_postgres, take_events
from tidegate import Live

pytestmark = [on_postgres, pytest.mark.slow]

ROWS = 60_000  # a quadratic query takes minutes, and a linear one a fraction of a second


def create_tables(engine, *, index, key_type=sa.Integer):
    class Base(DeclarativeBase):
        id: Mapped[int] = mapped_column(key_type, primary_key=True, autoincrement=False)

    class Folder(Base):
        __tablename__ = "folders"
        owner: Mapped[int]

    class Note(Base):
        __tablename__ = "notes"
        folder_id: Mapped[int] = mapped_column(sa.ForeignKey(Folder.id), index=index)
        points: Mapped[int]
        folder = relationship(Folder)

    live = Live(engine)
    live.watch(Note, "user:{folder.owner}")
    Base.metadata.create_all(engine)
    return live, Folder, Note


@pytest.fixture(
    params=[
        "analyzed",
        "never_analyzed",
        "analyzed_as_empty",
        "indexed",
        "indexed_and_analyzed_as_empty",
    ]
)
def tables(request, engine):
    """Each folder has one note."""
    case = request.param
    live, folder, note = create_tables(engine, index="indexed" in case)
    with live.suppress(), engine.connect() as connection:
        execute, numbers = connection.exec_driver_sql, f"FROM generate_series(1, {ROWS}) n"

        def fill():
            execute(f"INSERT INTO folders (id, owner) SELECT n, 1 {numbers}")
            execute(f"INSERT INTO notes (id, folder_id, points) SELECT n, n, 0 {numbers}")

        if case.endswith("as_empty"):  # as autovacuum does during a first import
            fill()
            connection.rollback()
            execute("ANALYZE")
        fill()
        if case in ("analyzed", "indexed"):
            execute("ANALYZE")
        connection.commit()
    return folder, note


def write(engine, statement):
    with collect_misses() as misses, engine.begin() as connection:
        connection.exec_driver_sql("SET LOCAL statement_timeout = '20s'")
        assert connection.execute(statement).rowcount == ROWS
    assert not misses
    return {event[:2] for event in take_events(engine)}


def test_rows_under_many_parents(engine, tables):
    _, note = tables
    assert write(engine, sa.update(note).values(points=1)) == {("user:1", "note.changed")}


def test_moving_many_parents(engine, tables):
    folder, _ = tables
    events = write(engine, sa.update(folder).values(owner=2))
    assert events == {("user:1", "note.changed"), ("user:2", "note.changed")}


def test_moving_many_empty_parents_when_a_few_others_have_all_rows(engine):
    live, folder, _ = create_tables(engine, index=True)
    with live.suppress(), engine.begin() as connection:
        execute = connection.exec_driver_sql
        execute(f"INSERT INTO folders (id, owner) SELECT n, 1 FROM generate_series(-3, {ROWS}) n")
        execute(
            "INSERT INTO notes (id, folder_id, points) "
            "SELECT n, -mod(n, 4), 0 FROM generate_series(1, 200000) n"
        )
        execute("ANALYZE")
    assert write(engine, sa.update(folder).where(folder.id > 0).values(owner=2)) == set()


def test_row_security_which_prevents_using_a_numeric_index(engine):
    live, _, note = create_tables(engine, index=True, key_type=sa.Numeric)
    role = f"app_{engine.url.database}"  # the superuser is exempt from row security
    with live.suppress(), engine.begin() as connection:
        execute, numbers = connection.exec_driver_sql, f"FROM generate_series(1, {ROWS}) n"
        execute(f"INSERT INTO folders (id, owner) SELECT n, 1 {numbers}")
        execute(f"INSERT INTO notes (id, folder_id, points) SELECT n, n, 0 {numbers}")
        execute("ALTER TABLE folders ENABLE ROW LEVEL SECURITY")
        execute("CREATE POLICY owned ON folders USING (owner > 0)")
        execute(f"CREATE USER {role}")
        for kind in "TABLES", "SEQUENCES":
            execute(f"GRANT ALL ON ALL {kind} IN SCHEMA public TO {role}")
    application = sa.create_engine(engine.url.set(username=role), poolclass=sa.NullPool)
    assert write(application, sa.update(note).values(points=1)) == {("user:1", "note.changed")}
