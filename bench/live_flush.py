"""What `Live` adds to a flush, on in-memory SQLite."""

from __future__ import annotations

import cProfile
import statistics
import time

import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from bench.harness import Benchmark, Figures, Options, Report, Table, in_new_process
from tidegate import Live
from tidegate.live import sessions


class Base(DeclarativeBase):
    pass


class Unwatched(Base):
    __tablename__ = "unwatched"
    id: Mapped[int] = mapped_column(primary_key=True)


class Watched(Base):
    __tablename__ = "watched"
    id: Mapped[int] = mapped_column(primary_key=True)


def flush(engine: sa.Engine, model: type[Base]) -> float:
    """Return the CPU microseconds per flush of one new row."""
    with Session(engine) as session:
        started = time.process_time()
        for _ in range(20):
            session.add(model())
            session.flush()
        return (time.process_time() - started) / 20 * 1e6


def count_calls(engine: sa.Engine) -> int:
    flush(engine, Unwatched)
    with cProfile.Profile() as profile:
        flush(engine, Unwatched)
    return sum(entry.callcount for entry in profile.getstats())


def measure(rounds: int) -> Figures:
    engine = sa.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    calls = count_calls(engine)
    Live(engine).watch(Watched, channel="row:{id}")
    Base.metadata.create_all(engine)
    added_calls = count_calls(engine) / calls - 1
    times: dict[bool, list[float]] = {False: [], True: []}
    for number in range(2 * rounds):
        # Alternate, so that the machine's load affects both alike.
        if not (listening := number % 4 in (1, 2)):
            sa.event.remove(Session, "after_flush", sessions._after_flush)
        times[listening].append(flush(engine, Unwatched))
        sessions.listen_to_sessions()
    ratios = [on / off for on, off in zip(times[True], times[False], strict=True)]
    return {
        "unwatched, µs": statistics.median(times[False]),
        "unwatched, % more time": 100 * (statistics.median(ratios) - 1),
        "unwatched, % more calls": 100 * added_calls,
        "watched, µs": statistics.median(flush(engine, Watched) for _ in range(rounds)),
    }


def _run(options: Options) -> Report:
    figures = in_new_process(measure, options.size(500, 5))
    return Report([Table("Flushing one row", ["", "measured"], list(figures.items()))])


BENCHMARK = Benchmark("live_flush", "what Live adds to a SQLAlchemy flush", _run)
