"""The time that a live query's ``response_model`` adds to the encoding of 1,000 rows."""

from __future__ import annotations

import datetime as dt
import statistics
import time
from functools import partial
from typing import TYPE_CHECKING, Any

import sqlalchemy as sa
import sqlmodel
from pydantic import BaseModel
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, registry

from bench.harness import Benchmark, Goal, Options, Report, Table
from tidegate.queries.models.compiling import ModelChoice
from tidegate.queries.serialization.validation import encode_with_pydantic

if TYPE_CHECKING:
    from collections.abc import Callable


class _PublicLot(BaseModel):
    id: int
    title: str
    price: int
    ends: dt.datetime


class _Base(DeclarativeBase):
    pass


class _Lot(_Base):
    __tablename__ = "lots"
    id: Mapped[int] = mapped_column(primary_key=True)
    title: Mapped[str]
    price: Mapped[int]
    ends: Mapped[dt.datetime]
    reserve: Mapped[int]


class _PublicTableLot(sqlmodel.SQLModel, registry=registry()):
    id: int = sqlmodel.Field(primary_key=True)
    title: str
    price: int
    ends: dt.datetime


class _TableLot(_PublicTableLot, table=True):
    __tablename__ = "lots"
    reserve: int


def _load_results(count: int) -> dict[str, tuple[Any, object]]:
    """Return each kind of result with its model."""
    ends = dt.datetime(2030, 1, 1, tzinfo=dt.UTC)
    dicts = [
        {"id": number, "title": f"Lot number {number}", "price": 5, "ends": ends, "reserve": 9}
        for number in range(count)
    ]
    engine = sa.create_engine("sqlite://")
    _Base.metadata.create_all(engine)
    with Session(engine) as session:
        session.execute(sa.insert(_Lot), dicts)
        instances = session.scalars(sa.select(_Lot)).all()
        table_rows = session.scalars(sa.select(_TableLot)).all()
    engine.dispose()
    return {
        "dicts": (list[_PublicLot], dicts),
        "SQLAlchemy instances": (list[_PublicLot], instances),
        "SQLModel instances": (list[_PublicTableLot], table_rows),
    }


def _measure_ms(encode: Callable[[], bytes], repeats: int) -> float:
    durations = []
    for _ in range(repeats):
        started = time.perf_counter()
        encode()
        durations.append(time.perf_counter() - started)
    return 1000 * statistics.median(durations)


def _annotate(annotation: object) -> Callable[[], None]:
    def read() -> None:
        pass

    read.__annotations__ = {"return": annotation}
    return read


def _run(options: Options) -> Report:
    count = options.size(1000, 10)
    repeats = options.size(51, 1)
    lines: list[list[Any]] = []
    for name, (annotation, result) in _load_results(count).items():
        function = _annotate(annotation)
        line: list[Any] = [name]
        for response_model in annotation, None:
            model = ModelChoice(response_model, by_alias=None).find(function, "bench")
            assert model is not None
            line.append(_measure_ms(partial(encode_with_pydantic, model, result), repeats))
        lines.append(line)
    table = Table(f"Encoding {count} rows", ["", "response_model, ms", "annotation, ms"], lines)
    # The whole encoding is an upper bound of what the model adds.
    slowest = max(line[1] for line in lines)
    return Report([table], [Goal("ms to encode with a response_model", slowest, 10)])


RESPONSE_MODEL = Benchmark("response_model", "the cost of a live query's response_model", _run)
