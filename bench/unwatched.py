"""What Tidegate's listeners add to SQLAlchemy's operations on models that nothing watches.

The added time is smaller than the noise between two processes. So this counts function calls,
which do not depend on the machine or its load.
"""

from __future__ import annotations

import asyncio
import cProfile
from functools import partial
from typing import TYPE_CHECKING

import sqlalchemy as sa
from sqlalchemy.orm import Session

from bench.harness import Benchmark, Figures, Options, Report, Table, in_new_process
from bench.live_flush import Row, Unwatched, flush, open_engine, update, update_table
from tidegate import EventBus

if TYPE_CHECKING:
    from collections.abc import Callable

_REPEATS = 100


def _select(session: Session, model: type[Row]) -> None:
    session.scalars(sa.select(model).where(model.id == 1)).one()


def _transact(engine: sa.Engine) -> None:
    with Session(engine) as session, session.begin():
        session.get_one(Unwatched, 1).version += 1


_STATEMENTS = {"flush": flush, "ORM update": update, "Core update": update_table, "select": _select}


def _count_calls(operation: Callable[[], None]) -> float:
    operation()  # compiles the statement
    with cProfile.Profile() as profile:
        for _ in range(_REPEATS):
            operation()
    return sum(entry.callcount for entry in profile.getstats()) / _REPEATS


def _count_operations(setup: str) -> Figures:
    """Return each operation's calls. Listeners stay, so each setup needs its own process."""
    engine = open_engine(is_live=setup == "Live")
    bus = EventBus()
    if setup == "synchronous handler":
        bus.subscribe("paid", lambda _: None)

    async def count() -> Figures:
        counts = {}
        async with bus:
            for name, statement in _STATEMENTS.items():
                with Session(engine) as session, session.begin():
                    counts[name] = _count_calls(partial(statement, session, Unwatched))
            counts["get, change and commit"] = _count_calls(partial(_transact, engine))
        return counts

    return asyncio.run(count())


def _run(_: Options) -> Report:
    alone = in_new_process(_count_operations, "alone")
    rows: list[list[str | float]] = [["calls without listeners", *alone.values()]]
    for setup in "Live", "synchronous handler":
        counts = in_new_process(_count_operations, setup)
        rows.append([f"{setup}, ratio", *(counts[name] / alone[name] for name in alone)])
    return Report([Table("Function calls on in-memory SQLite", ["", *alone], rows)])


BENCHMARK = Benchmark("unwatched", "what listeners add to unwatched SQLAlchemy models", _run)
