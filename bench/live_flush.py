"""What `Live` adds to SQLAlchemy's writes."""

from __future__ import annotations

import cProfile
import multiprocessing
import statistics
import time
import tracemalloc
from concurrent.futures import ProcessPoolExecutor
from functools import cache
from typing import TYPE_CHECKING

import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from bench.harness import Benchmark, Figures, Options, Report, Table, in_new_process
from tests.support.databases import postgres_server
from tidegate import Live

if TYPE_CHECKING:
    from collections.abc import Callable

REPEATS = 20


class Base(DeclarativeBase):
    pass


class Row(Base):
    __abstract__ = True
    id: Mapped[int] = mapped_column(primary_key=True)
    owner: Mapped[int] = mapped_column(default=0)
    version: Mapped[int] = mapped_column(default=0)


class Unwatched(Row):
    __tablename__ = "unwatched"


class Watched(Row):
    __tablename__ = "watched"


def flush(session: Session, model: type[Row]) -> None:
    session.add(model())
    session.flush()


def update(session: Session, model: type[Row]) -> None:
    session.execute(sa.update(model).where(model.id == 1).values(version=1))


def update_table(session: Session, model: type[Row]) -> None:
    table = Base.metadata.tables[model.__tablename__]
    session.connection().execute(sa.update(table).where(table.c.id == 1).values(version=1))


@cache
def open_engine(*, is_live: bool) -> sa.Engine:
    engine = sa.create_engine("sqlite://")
    if is_live:
        Live(engine).watch(Watched, channel="user:{owner}")
    Base.metadata.create_all(engine)
    return engine


def time_write(write: Callable[..., None], model: type[Row], *, is_live: bool) -> float:
    """Return the CPU microseconds per write, on in-memory SQLite."""
    with Session(open_engine(is_live=is_live)) as session:
        flush(session, model)
        started = time.process_time()
        for _ in range(REPEATS):
            write(session, model)
        return (time.process_time() - started) / REPEATS * 1e6


def count_added_calls() -> float:
    """Return the calls that `Live` adds to an unwatched flush. Needs a process without it."""
    counts = []
    for is_live in False, True:
        time_write(flush, Unwatched, is_live=is_live)
        with cProfile.Profile() as profile:
            time_write(flush, Unwatched, is_live=is_live)
        counts.append(sum(entry.callcount for entry in profile.getstats()))
    return (counts[1] - counts[0]) / (REPEATS + 1)


def measure_single(rounds: int) -> list[tuple[str, float, float, float]]:
    """Alternate between a process with `Live` and one without, and keep the fastest rounds."""
    rows, spawn = [], multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, spawn) as plain, ProcessPoolExecutor(1, spawn) as live:
        cases = (plain, Unwatched), (live, Unwatched), (live, Watched)
        for name, write in ("flush", flush), ("ORM update", update), ("Core update", update_table):
            times = [
                [one.submit(time_write, write, m, is_live=one is live).result() for one, m in cases]
                for _ in range(rounds)
            ]
            base, unwatched, watched = map(min, zip(*times, strict=True))
            rows.append((name, base, unwatched - base, watched - base))
    return rows


def measure_bulk(url: str, rows: int) -> Figures:
    """Time one UPDATE of all rows, in 100 channels, with its commit."""
    engine = sa.create_engine(sa.make_url(url).set(drivername="postgresql+psycopg"))
    Live(engine).watch(Watched, channel="user:{owner}")
    Base.metadata.create_all(engine)

    def update_all(model: type[Row], count: int) -> float:
        table = model.__tablename__
        with engine.connect() as connection, Live(engine).suppress():
            connection.exec_driver_sql(f"TRUNCATE {table}")
            connection.exec_driver_sql(
                f"INSERT INTO {table} SELECT n, mod(n, 100), 0 FROM generate_series(1, {count}) n"
            )
            connection.exec_driver_sql(f"ANALYZE {table}")
            connection.commit()
        started = time.perf_counter()
        with Session(engine) as session, session.begin():
            session.execute(sa.update(model).values(version=model.version + 1))
        return (time.perf_counter() - started) * 1e3

    pairs = [(update_all(Unwatched, rows), update_all(Watched, rows)) for _ in range(5)]
    plain, watched = map(statistics.median, zip(*pairs, strict=True))
    figures = {"unwatched, ms": plain, "watched, ms": watched, "ratio": watched / plain}
    for count in rows // 4, rows:
        tracemalloc.start()
        update_all(Watched, count)
        figures[f"peak MiB, {count:,} rows"] = tracemalloc.get_traced_memory()[1] / 2**20
        tracemalloc.stop()
    return figures


def _run(options: Options) -> Report:
    single = measure_single(options.size(40, 2))
    rows = options.size(100_000, 8000)
    with postgres_server() as server:
        bulk = in_new_process(measure_bulk, server.create_database(), rows)
    return Report(
        [
            Table("Writing one row, µs", ["", "without Live", "+ unwatched", "+ watched"], single),
            Table(f"Updating {rows:,} rows on PostgreSQL", ["", "measured"], list(bulk.items())),
        ]
    )


BENCHMARK = Benchmark("live_flush", "what Live adds to SQLAlchemy's writes", _run)
