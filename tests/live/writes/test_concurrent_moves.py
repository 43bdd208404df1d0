"""A write must notify the channel to which another transaction has just moved the row."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Session, relationship

from tests.live.helpers import on_postgres, take_events
from tests.live.writes.boards import Boards
from tests.support.servers import wait_until
from tidegate import Live

pytestmark = pytest.mark.slow
on_servers = pytest.mark.parametrize(
    "database_url",
    ["postgresql", pytest.param("mariadb", marks=pytest.mark.backends)],
    indirect=True,
)
on_mysql = pytest.mark.parametrize(
    "database_url",
    [
        pytest.param("mariadb", marks=pytest.mark.backends),
        pytest.param("mysql", marks=pytest.mark.long),
    ],
    indirect=True,
)

WAITING = sa.text("SELECT count(*) FROM pg_locks WHERE NOT granted")
TO_USER_2 = "UPDATE cards SET user_id = 2"


@pytest.fixture
def boards(engine):
    """Bug 1 is on board 1, and belongs to user 1. Board n is in org n, whose owner is n."""
    boards = Boards(engine)
    with Session(engine) as session, session.begin():
        for n in 1, 2, 3:
            session.add(boards.Board(id=n, org=boards.Org(id=n, owner=n)))
        session.add(boards.Bug(id=1, board_id=1, user=1))
    take_events(engine)
    return boards


def overlap(session, first, write, then=()):
    """Commit `write` after a transaction that runs `first` before it and `then` while it waits.

    Returns the channel and type of each event of `write`.
    """
    engine = session.get_bind()

    def commit():
        write()
        session.commit()

    take_events(engine)
    with ThreadPoolExecutor(1) as thread:
        with engine.begin() as other:
            for sql in first:
                other.exec_driver_sql(sql)
            if is_postgres := engine.name == "postgresql":
                done = thread.submit(commit)
                wait_until(lambda: other.scalar(WAITING), 60)
            for sql in then:
                other.exec_driver_sql(sql)
        # On MariaDB, the session's snapshot hides that transaction from reads that do not lock.
        done.result(60) if is_postgres else commit()
    return {event[:2] for event in take_events(engine) if not event[1].startswith("board")}


def race(boards, first, write):
    with Session(boards.engine) as session:
        bug, board = session.get_one(boards.Bug, 1), session.get_one(boards.Board, 1)
        session.refresh(bug, ["labels"])  # a later load would flush
        session.refresh(board, ["org"])
        return overlap(session, first, lambda: write(session, bug, board))


def deleted_from(*, user, owner):
    return {
        (f"user:{user}", "card.deleted"),
        (f"owner:{owner}", "card.deleted"),
        (f"bugs:{owner}", "bug.deleted"),
    }


@on_servers
def test_deleting_an_object_of_a_subclass(boards):
    move = ["UPDATE cards SET user_id = 2, board_id = 2"]
    events = race(boards, move, lambda session, bug, _: session.delete(bug))
    assert events == deleted_from(user=2, owner=2)


@on_servers
@pytest.mark.parametrize("options", [{}, {"isolation_level": "READ COMMITTED"}])
def test_deleting_a_row_that_moves_to_a_new_parent(boards, options):
    boards.engine.update_execution_options(**options)
    move = ["INSERT INTO boards VALUES (9, 2)", "UPDATE cards SET board_id = 9, user_id = 2"]
    events = race(boards, move, lambda session, bug, _: session.delete(bug))
    assert events == deleted_from(user=2, owner=2)


@on_mysql
@pytest.mark.parametrize("board", [2, 9], ids=["new org", "new board and org"])
@pytest.mark.parametrize("kind", ["insert", "move", "statement", "update"])
def test_writing_under_a_parent_that_is_newer_than_the_snapshot(boards, board, kind):
    def write(session, bug, _):
        if board == 2:
            session.execute(sa.update(boards.Board).filter_by(id=2).values(org_id=9))
        if kind == "insert":
            session.add(boards.Card(id=2, board_id=board))
        elif kind == "move":
            bug.board_id = board
        elif kind == "statement":
            session.execute(sa.update(boards.Card).values(board_id=board))
        else:
            bug.version = 1

    first = ["INSERT INTO orgs VALUES (9, 7)", "INSERT INTO boards VALUES (9, 9)"]
    first += [f"UPDATE cards SET board_id = {board}"] * (kind == "update")
    action = "created" if kind == "insert" else "updated"
    assert ("owner:7", f"card.{action}") in race(boards, first, write)


@on_mysql
@pytest.mark.parametrize(
    "change", ["orgs SET owner = 1", "orgs SET owner = NULL", "boards SET org_id = NULL"]
)
def test_parents_in_the_snapshot_are_not_locked(boards, change):
    with boards.engine.begin() as connection:
        connection.exec_driver_sql("ALTER TABLE orgs MODIFY owner integer NULL")
        connection.exec_driver_sql("ALTER TABLE boards MODIFY org_id integer NULL")
        connection.exec_driver_sql(f"UPDATE {change}")
    with Session(boards.engine) as session, boards.engine.begin() as other:
        session.get_one(boards.Bug, 1).user = 2
        session.flush()
        for table in "boards", "orgs":
            assert other.exec_driver_sql(f"SELECT id FROM {table} FOR UPDATE NOWAIT").rowcount == 3


@pytest.fixture
def page(engine):
    """A model whose relationships have more criteria, or no constraint. Book 1 is archived."""

    class Base(DeclarativeBase):
        pass

    class Book(Base):
        __tablename__ = "books"
        id = sa.Column(sa.Integer, primary_key=True)
        owner, archived = sa.Column(sa.Integer), sa.Column(sa.Integer)

    class Page(Base):
        __tablename__ = "pages"
        id = sa.Column(sa.Integer, primary_key=True)
        book_id = sa.Column(sa.ForeignKey("books.id"))
        source_id, removed = sa.Column(sa.Integer), sa.Column(sa.Integer)
        book = relationship(
            Book,
            primaryjoin=sa.and_(book_id == Book.id, Book.archived == 0, removed.is_(None)),
        )
        source = relationship(Book, primaryjoin=source_id == Book.id, foreign_keys=source_id)

    live = Live(engine)
    live.watch(Page, ["owner:{book.owner}", "source:{source.owner}"])
    Base.metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(sa.insert(Book).values(id=1, owner=1, archived=1))
    return Page


@on_mysql
def test_a_new_parent_is_found_through_a_relationship_with_criteria(engine, page):
    with Session(engine) as session:
        assert session.get(page, 1) is None  # takes the snapshot
        first = ["INSERT INTO books VALUES (2, 7, 0)"]
        events = overlap(session, first, lambda: session.add(page(id=1, book_id=2)))
    assert events == {("owner:7", "page.created")}


@on_mysql
def test_an_excluded_or_deleted_parent_is_not_locked(engine, page):
    with Session(engine) as session, engine.begin() as other:
        session.add(page(id=1, book_id=1, source_id=9))
        session.flush()
        other.exec_driver_sql("SET innodb_lock_wait_timeout = 1")
        assert other.exec_driver_sql("INSERT INTO books VALUES (10, 1, 0)").rowcount == 1
        session.commit()  # the insert's own constraint check has locked book 1
        session.execute(sa.update(page).values(source_id=11))
        assert other.exec_driver_sql("UPDATE books SET owner = 2").rowcount == 2


@on_servers
@pytest.mark.parametrize("parent", ["Board", "Org"])
def test_deleting_a_parent_with_a_cascade(boards, parent):
    statement = sa.delete(getattr(boards, parent)).filter_by(id=1)
    events = race(boards, [TO_USER_2], lambda session, *_: session.execute(statement))
    # PostgreSQL's children are read without a lock, which could deadlock and needs UPDATE.
    assert events == deleted_from(user=1 if boards.engine.name == "postgresql" else 2, owner=1)


@on_servers
def test_moving_the_parent_and_deleting_the_child_in_one_flush(boards):
    def write(session, bug, board):
        board.org_id = 3
        session.delete(bug)

    assert race(boards, [TO_USER_2], write) == deleted_from(user=2, owner=1)


@on_servers
@pytest.mark.parametrize("org", [1, 2])
def test_moving_an_ancestor_and_deleting_a_child_that_changes_its_parent(boards, org):
    def write(session, bug, board):
        board.org.owner = 3
        session.delete(bug)

    with boards.engine.begin() as connection:
        connection.execute(sa.insert(boards.Board).values(id=9, org_id=org))
    events = race(boards, ["UPDATE cards SET board_id = 9"], write)
    assert {"user:1", f"owner:{org}", f"bugs:{org}"} <= {channel for channel, _ in events}


@on_servers
def test_moving_the_parent_and_the_child_in_one_flush(boards):
    def write(_, bug, board):
        board.org_id, bug.user = 3, 3

    channels = {channel for channel, _ in race(boards, [TO_USER_2], write)}
    assert channels == {"user:2", "user:3", "owner:1", "owner:3", "bugs:1", "bugs:3"}


@pytest.fixture
def crash(engine, request):
    """An object with three tables, in a session. The parameter is the channel of its watch."""

    class Base(DeclarativeBase):
        pass

    class Card(Base):
        __tablename__ = "cards"
        id = sa.Column(sa.Integer, primary_key=True)
        user_id, title = sa.Column(sa.Integer), sa.Column(sa.Text)

    class Bug(Card):
        __tablename__ = "bugs"
        id = sa.Column(sa.ForeignKey("cards.id"), primary_key=True)
        tester = sa.Column(sa.Integer)

    class Crash(Bug):
        __tablename__ = "crashes"
        id = sa.Column(sa.ForeignKey("bugs.id"), primary_key=True)
        code = sa.Column(sa.Integer, unique=True)

    class Note(Base):
        __tablename__ = "crash_notes"
        id = sa.Column(sa.Integer, primary_key=True)
        card_id = sa.Column(sa.ForeignKey("cards.id", ondelete="CASCADE"))
        code = sa.Column(sa.ForeignKey("crashes.code", ondelete="CASCADE"))

    live = Live(engine)
    live.watch(Crash, getattr(request, "param", "user:{user_id}"))
    live.watch(Note, "crash_notes")
    Base.metadata.create_all(engine)
    with Session(engine, expire_on_commit=False) as session:
        session.add(crash := Crash(id=1, user_id=1, tester=1, code=1))
        session.commit()
        yield session, crash


@on_postgres
def test_deleting_an_object_whose_subclass_has_a_referenced_column(crash):
    session, crash = crash
    events = overlap(session, [TO_USER_2], lambda: session.delete(crash))
    assert events == {("user:2", "crash.deleted")}


@on_postgres
def test_a_delete_does_not_deadlock_with_a_new_child(crash):
    session, crash = crash
    first, then = ["INSERT INTO crash_notes VALUES (1, 1, NULL)"], ["UPDATE cards SET title = ''"]
    assert ("user:1", "crash.deleted") in overlap(
        session, first, lambda: session.delete(crash), then
    )


@on_postgres
@pytest.mark.parametrize("crash", ["user:{user_id}:{tester}:{code}"], indirect=True)
def test_tables_are_locked_in_the_order_of_a_flush(crash):
    session, crash = crash
    first, then = ["UPDATE cards SET title = ''"], ["UPDATE crashes SET code = 1"]
    events = overlap(session, first, lambda: setattr(crash, "user_id", 2), then)
    assert {channel for channel, _ in events} == {"user:1:1:1", "user:2:1:1"}


@on_postgres
@pytest.mark.parametrize("crash", ["tester:{tester}"], indirect=True)
def test_a_table_without_a_channel_column_is_not_locked(crash):
    session, crash = crash
    session.execute(sa.update(crash.metadata.tables["bugs"]).values(tester=2))
    with session.get_bind().begin() as other:
        assert other.exec_driver_sql("SELECT id FROM cards FOR UPDATE NOWAIT").all() == [(1,)]
