"""Background work that uses the SQLAlchemy session of the request that has started it."""

import asyncio
import contextvars
import cProfile
import threading
from contextlib import asynccontextmanager
from typing import Annotated

import httpx
import pytest
import sqlalchemy as sa
from fastapi import Depends, FastAPI
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.ext.declarative import ConcreteBase
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, query_expression

from tidegate import Gateway, StandaloneRuns
from tidegate.runs import Runs
from tidegate.sessions import Sessions

REFUSAL = "closed or rolled back outside the task or run"


class Base(DeclarativeBase):
    pass


class Line(Base):
    __tablename__ = "line"
    id: Mapped[int] = mapped_column(primary_key=True)
    text: Mapped[str]


@pytest.fixture
def engine(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/lines.db")
    Base.metadata.create_all(engine)
    with Session(engine) as db, db.begin():
        db.add(Line(id=1, text="old"))
    yield engine
    engine.dispose()


def read(engine):
    with Session(engine) as db:
        return db.scalars(sa.select(Line.text).order_by(Line.id)).all()


async def as_generator(work):
    await work()
    yield "done"


@asynccontextmanager
async def open_starter(kind):
    """Yield a function that starts work, and returns a function that awaits its success."""
    async with Sessions() as sessions, Gateway("memory:") as gateway, Runs(gateway) as runs:

        async def start_in_session(work):
            if kind == "task":
                run = sessions.start_task("job", lambda _: work())
            else:
                run = sessions.start("job", as_generator(work))

            async def succeeds():
                await asyncio.wait([run.task])
                return run.error is None

            return succeeds

        async def start_run(work):
            if kind == "run":
                run = await runs.start("job", as_generator(work), user=7)
            else:
                run = await runs.start("job", ["item"], user=7, on_end=lambda *_: work())

            async def succeeds():
                return (
                    await run.wait() == "finished" and not (await runs.get("job", user=7)).unsaved
                )

            return succeeds

        yield start_run if kind in ("run", "on_end") else start_in_session


async def request(dependency, route):
    app = FastAPI()

    @app.post("/")
    async def start(db: Annotated[object, Depends(dependency)]):
        await route(db)

    async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:
        (await client.post("http://site/")).raise_for_status()


async def play(engine, before, after, *, kind="task", ending=Session.close):
    """Run the steps `before` in the work, end the request, and run the steps `after`."""
    has_paused, has_ended, waits = asyncio.Event(), asyncio.Event(), []
    db = Session(engine)

    def open_db():
        with db:
            yield db
            ending(db)

    async def route(db):
        line = db.get(Line, 1)

        async def work():
            for step in before:
                step(db, line)
            has_paused.set()
            await has_ended.wait()
            for step in after:
                step(db, line)

        waits.append(await start(work))
        await has_paused.wait()

    async with asyncio.timeout(30), open_starter(kind) as start:
        await request(open_db, route)
        has_ended.set()
        with db:  # the work may leave a transaction open
            return await waits[0]()


def add(db, _):
    db.add(Line(text="new"))


def change(_, line):
    line.text = "changed"


def change_unreferenced(db, _):
    db.add(Line(id=2, text="second"))
    db.commit()
    db.get(Line, 2).text = "changed"


def assign_same(_, line):
    line.text = "old"


def add_again(db, line):
    db.add(line)


def merge(db, line):
    db.merge(line)


def delete(db, line):
    db.delete(line)


def update(db, _):
    db.execute(sa.update(Line).values(text="changed"))


def update_raw(db, _):
    db.connection().exec_driver_sql("/* import */ update line set text = 'changed'")


def add_in_savepoint(db, line):
    with db.begin_nested():
        add(db, line)


def query(db, _):
    db.execute(sa.text("WITH lines AS (SELECT replace(text, 'a', 'b') FROM line) SELECT 1"))


def change_copy(db, _):
    db.get(Line, 1).text = "other"


def commit_elsewhere(db, _):
    with Session(db.bind) as own:
        own.commit()


def add_elsewhere(db, line):
    with Session(db.bind) as own, own.begin():
        own.add(line)


def copy_elsewhere(db, line):
    with Session(db.bind) as own, own.begin():
        own.execute(sa.update(Line).values(text=line.text))


def call_without_context(function):
    """As `run_in_executor` does."""
    return contextvars.Context().run(function)


def merge_in_executor(db, line):
    with Session(db.bind) as own:
        call_without_context(lambda: (own.merge(line), own.commit()))


def commit_in_executor(db, _):
    call_without_context(db.commit)


def change_row_from_executor(db, _):
    def load():
        with Session(db.bind) as own:
            return own.get(Line, 1)

    call_without_context(load).text = "only shown"


def flush(db, _):
    db.flush()


def commit(db, _):
    db.commit()


def roll_back(db, _):
    db.rollback()


def close(db, _):
    db.close()


def name_steps(value):
    return "+".join(getattr(step, "__name__", step) for step in value) or "nothing"


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([add], []),
        ([add, flush], [add]),
        ([update, add_in_savepoint], []),
        ([change], []),
        ([change_unreferenced], []),
        ([commit], [change]),
        ([], [change]),
        ([], [change, change_copy]),
        ([delete], [add]),
        ([update], []),
        ([update_raw], []),
    ],
    ids=name_steps,
)
async def test_work_that_loses_a_write_fails(engine, caplog, before, after):
    assert not await play(engine, before, [*after, commit])
    assert REFUSAL in caplog.text
    assert "new" not in read(engine)


@pytest.mark.parametrize("after", [[], [commit_in_executor]], ids=name_steps)
async def test_work_that_ends_with_a_lost_write_fails(engine, caplog, after):
    assert not await play(engine, [update], after)
    assert REFUSAL in caplog.text


@pytest.mark.parametrize(
    ("after", "saved"),
    [
        ([change, commit_elsewhere, add_elsewhere], "changed"),
        ([change, copy_elsewhere], "changed"),
        ([change, merge_in_executor], "changed"),
        ([change], "old"),
        ([change, commit_elsewhere], "old"),
        ([assign_same], "old"),
        ([change_row_from_executor], "old"),
    ],
    ids=lambda value: value if isinstance(value, str) else name_steps(value),
)
async def test_work_may_change_a_detached_row(engine, after, saved):
    assert await play(engine, [], after)
    assert read(engine) == [saved]


@pytest.mark.parametrize("kind", ["task", "generator", "run", "on_end"])
async def test_each_kind_of_work_is_checked(engine, caplog, kind):
    assert not await play(engine, [], [change, commit], kind=kind)
    assert "would miss the changes to a Line" in caplog.text
    assert not await play(engine, [], [add], kind=kind, ending=Session.commit)
    assert "nothing will commit" in caplog.text
    assert await play(engine, [], [add, commit], kind=kind, ending=Session.commit)
    assert read(engine) == ["old", "new"]


@pytest.mark.parametrize("write", [add, change, delete, update])
async def test_a_rollback_by_the_request_fails_the_work(engine, caplog, write):
    assert not await play(engine, [write], [commit], ending=Session.rollback)
    assert REFUSAL in caplog.text


async def test_a_flush_after_the_commit_of_the_request_fails_the_work(engine, caplog):
    assert not await play(engine, [], [add, flush], ending=Session.commit)
    assert "nothing will commit" in caplog.text


@pytest.mark.parametrize(
    ("before", "after", "saved"),
    [
        ([query], [add], ["old", "new"]),
        ([add, commit, query], [add], ["old", "new", "new"]),
        ([update, roll_back], [add], ["old", "new"]),
        ([add, flush, change, close], [add], ["old", "new"]),
        ([update, add], [query, roll_back, add], ["old", "new"]),
        ([change], [add_again], ["changed"]),
        ([commit, close], [change, add], ["old", "new"]),
        ([], [change, merge], ["changed"]),
        ([], [change, merge, flush, commit, add], ["changed", "new"]),
        ([], [assign_same], ["old"]),
        ([delete], [delete, commit, add], ["new"]),
    ],
    ids=name_steps,
)
async def test_work_that_loses_nothing_succeeds(engine, before, after, saved):
    assert await play(engine, before, [*after, commit])
    assert read(engine) == saved


async def test_the_request_may_commit_the_writes_of_its_work(engine):
    assert await play(engine, [add, change], [query], ending=Session.commit)
    assert read(engine) == ["changed", "new"]


async def test_a_close_discards_nothing_under_autocommit(engine):
    assert await play(engine.execution_options(isolation_level="AUTOCOMMIT"), [update], [commit])
    assert read(engine) == ["changed"]


async def test_a_close_before_the_start_does_not_count(engine):
    async def work():
        add(db, None)
        db.commit()

    async with open_starter("task") as start:
        with Session(engine) as db:
            db.add(Line(text="abandoned"))
        assert await (await start(work))()
    assert read(engine) == ["old", "new"]


async def test_the_starter_may_commit_after_the_work(engine):
    async def work():
        add(db, None)

    async with open_starter("task") as start:
        with Session(engine) as db:
            succeeds = await start(work)
            db.commit()
            assert await succeeds()
            db.commit()
    assert read(engine) == ["old", "new"]


async def test_a_discriminator_that_is_no_attribute(engine, caplog):
    class OtherBase(DeclarativeBase):
        pass

    class Note(OtherBase):
        __table__ = Line.__table__.to_metadata(OtherBase.metadata)
        __mapper_args__ = {  # noqa: RUF012
            "polymorphic_on": sa.case((__table__.c.text == "", "blank"), else_="note"),
            "polymorphic_identity": "note",
        }

    async def work():
        note.text = "changed"
        db.commit()

    async with open_starter("task") as start:
        with Session(engine) as db:
            note = db.get(Note, 1)
            succeeds = await start(work)
        assert not await succeeds()
    assert "would miss the changes to a Note" in caplog.text


async def test_a_concrete_subclass_without_a_column_of_its_parent(engine):
    class OtherBase(DeclarativeBase):
        pass

    class Page(ConcreteBase, OtherBase):
        __tablename__ = "page"
        __mapper_args__ = {"polymorphic_identity": "page", "concrete": True}  # noqa: RUF012
        id: Mapped[int] = mapped_column(primary_key=True)
        title: Mapped[str]

    class Note(Page):
        __table__ = Line.__table__.to_metadata(OtherBase.metadata)
        __mapper_args__ = {"polymorphic_identity": "note", "concrete": True}  # noqa: RUF012

    async def work():
        note.text = "changed"
        db.merge(note)
        db.commit()

    async with open_starter("task") as start:
        with Session(engine) as db:
            note = db.get(Note, 1)
            succeeds = await start(work)
        assert await succeeds()
    assert read(engine) == ["changed"]


async def test_an_attribute_that_is_never_stored_may_change(engine):
    class OtherBase(DeclarativeBase):
        pass

    class Note(OtherBase):
        __table__ = Line.__table__.to_metadata(OtherBase.metadata)
        score = query_expression()

    async def work():
        note.score = 1
        db.commit()

    async with open_starter("task") as start:
        with Session(engine) as db:
            note = db.get(Note, 1)
            succeeds = await start(work)
        assert await succeeds()


async def test_an_async_session_is_checked(engine, caplog):
    async_engine = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
    has_paused, has_ended, waits = asyncio.Event(), asyncio.Event(), []

    async def open_db():
        async with AsyncSession(async_engine) as db:
            yield db

    async def route(db):
        async def work():
            await db.execute(sa.update(Line).values(text="changed"))
            has_paused.set()
            await has_ended.wait()
            await db.commit()

        waits.append(await start(work))
        await has_paused.wait()

    async with open_starter("task") as start:
        await request(open_db, route)
        has_ended.set()
        assert not await waits[0]()
    await async_engine.dispose()
    assert REFUSAL in caplog.text


def test_the_thread_of_a_synchronous_view_is_checked(engine):
    runs = StandaloneRuns("memory:", framework="flask")
    has_ended, is_done, errors = threading.Event(), threading.Event(), []

    def save(*_):
        has_ended.wait(30)
        line.text = "changed"
        try:
            db.commit()
        except RuntimeError as error:
            errors.append(error)
        finally:
            db.close()
            is_done.set()

    with Session(engine) as db:
        line = db.get(Line, 1)
        runs.sync.start("job", ["item"], user=7, on_end=save)
    has_ended.set()
    assert is_done.wait(30)
    runs._runtime.stop()
    assert REFUSAL in str(errors)


async def test_a_close_between_transactions_is_noticed(engine, caplog):
    async def work():
        line.text = "changed"
        db.commit()

    async with open_starter("task") as start:
        with Session(engine) as db:
            line = db.get(Line, 1)
            db.commit()
            succeeds = await start(work)
        assert not await succeeds()
    assert REFUSAL in caplog.text


async def test_a_discarded_row_may_be_added_again(engine):
    new = Line(text="new")

    def add_new(db, _):
        db.add(new)

    assert await play(engine, [add_new], [add_new, commit, close, commit])
    assert read(engine) == ["old", "new"]


def count_calls(function, *arguments):
    function(*arguments)  # fills SQLAlchemy's caches
    with cProfile.Profile() as profile:
        function(*arguments)
    return sum(entry.callcount for entry in profile.getstats())


@pytest.fixture
def many_lines(engine):
    with engine.begin() as connection:
        connection.execute(sa.insert(Line), [{"text": "old"}] * 300)


@pytest.mark.usefixtures("many_lines")
async def test_a_request_runs_no_listener_for_its_rows(engine):
    def edit_lines():
        with Session(engine) as db:
            for line in (lines := db.scalars(sa.select(Line)).all()):
                line.text = "shown"
        return lines

    assert await play(engine, [commit], [])
    with cProfile.Profile() as profile:
        edit_lines()
    ours = [entry for entry in profile.getstats() if "lost_writes.py" in str(entry.code)]
    assert max(entry.callcount for entry in ours if "test_" not in str(entry.code)) < 10


@pytest.mark.usefixtures("many_lines")
async def test_a_commit_does_not_visit_the_detached_rows(engine):
    calls = []

    async def work():
        calls.append(count_calls(db.commit))

    async with open_starter("task") as start:
        for limit in 1, 300:
            with Session(engine) as db:
                lines = db.scalars(sa.select(Line).limit(limit)).all()
                succeeds = await start(work)
            assert await succeeds()
    assert len(lines) == 300
    assert calls[1] < calls[0] + 100
