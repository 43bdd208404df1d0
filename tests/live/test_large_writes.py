"""On PostgreSQL, the queries around a large write take linear time, with or without an index."""

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

from tests.live.helpers import collect_misses, on_postgres, take_events
from tidegate import Live

pytestmark = [on_postgres, pytest.mark.slow]

ROWS = 60_000  # a quadratic query takes minutes, and a linear one a fraction of a second


@pytest.fixture(params=["analyzed", "never_analyzed", "indexed", "indexed_and_analyzed_as_empty"])
def tables(request, engine):
    """Each folder has one note."""
    case = request.param

    class Base(DeclarativeBase):
        id: Mapped[int] = mapped_column(primary_key=True)

    class Folder(Base):
        __tablename__ = "folders"
        owner: Mapped[int]

    class Note(Base):
        __tablename__ = "notes"
        folder_id: Mapped[int] = mapped_column(sa.ForeignKey(Folder.id), index="indexed" in case)
        points: Mapped[int]
        folder = relationship(Folder)

    live = Live(engine)
    live.watch(Note, "user:{folder.owner}")
    Base.metadata.create_all(engine)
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
    return Folder, Note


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
