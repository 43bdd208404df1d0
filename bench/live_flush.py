"""What `Live` adds to SQLAlchemy's writes."""

from __future__ import annotations

import cProfile
import statistics
import time
import tracemalloc
from typing import TYPE_CHECKING

import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from bench.harness import Benchmark, Figures, Options, Report, Table, in_new_process
from tests.databases import postgres_server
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


def time_write(engine: sa.Engine, write: Callable[..., None], model: type[Row]) -> float:
    """Return the CPU microseconds per write."""
    with Session(engine) as session:
        flush(session, model)
        started = time.process_time()
        for _ in range(REPEATS):
            write(session, model)
        return (time.process_time() - started) / REPEATS * 1e6


def count_calls(engine: sa.Engine) -> float:
    time_write(engine, flush, Unwatched)
    with cProfile.Profile() as profile:
        time_write(engine, flush, Unwatched)
    return sum(entry.callcount for entry in profile.getstats()) / (REPEATS + 1)


def measure(rounds: int) -> Figures:
    """Time single writes on in-memory SQLite. The fastest round is the least disturbed."""

    def fastest(write: Callable[..., None], model: type[Row]) -> float:
        return min(time_write(engine, write, model) for _ in range(rounds))

    engine = sa.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    calls, plain = count_calls(engine), [fastest(write, Unwatched) for write in (flush, update)]
    Live(engine).watch(Watched, channel="user:{owner}")
    Base.metadata.create_all(engine)
    figures = {"unwatched flush, added calls": count_calls(engine) - calls}
    for write, base in zip((flush, update), plain, strict=True):
        figures[f"{write.__name__} without Live, µs"] = base
        figures[f"unwatched {write.__name__}, added µs"] = fastest(write, Unwatched) - base
        figures[f"watched {write.__name__}, added µs"] = fastest(write, Watched) - base
    return figures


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
    single = in_new_process(measure, options.size(100, 2))
    rows = options.size(100_000, 8000)
    with postgres_server() as server:
        bulk = in_new_process(measure_bulk, server.create_database(), rows)
    return Report(
        [
            Table("Writing one row", ["", "measured"], list(single.items())),
            Table(f"Updating {rows:,} rows on PostgreSQL", ["", "measured"], list(bulk.items())),
        ]
    )


BENCHMARK = Benchmark("live_flush", "what Live adds to SQLAlchemy's writes", _run)
