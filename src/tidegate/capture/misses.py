"""Reports the writes that may have changed a channel without an event."""

from __future__ import annotations

import logging
import sys
import threading
from collections import Counter
from enum import Enum
from typing import Final

_LOG: Final = logging.getLogger("tidegate.live")

# By table and cause, so its size is bounded by the schema.
_counts: Final[Counter[tuple[str, ...]]] = Counter()
_lock: Final = threading.Lock()


class Cause(Enum):
    """Why an event may be missing. The name labels the metric, and the value is the advice."""

    CONDITION = (
        "Its condition or conflict target cannot safely be evaluated a second time, so some of "
        "its rows are unknown. Select the primary keys first and write by key"
    )
    RACE = (
        "Another transaction changed the same rows at the same time, so a channel that they passed "
        "through may not know that they left. Write by primary key, use PostgreSQL 18"
    )
    UNKNOWN_KEYS = (
        "The database does not return the primary keys that it wrote. Give the keys as plain "
        "values, write one object at a time"
    )
    PERMISSION = (
        "A column that the channel needs is missing in this table, or the database user may not "
        "read it. Run your migrations, grant SELECT"
    )
    ROW_SECURITY = (
        "Row-level security may hide some of this table's rows from the writer. Let its SELECT "
        "policy show the rows that the write affects"
    )
    RAW_SQL = "Publish an event in the same transaction"
    ERROR = "Tidegate could not analyse it, and the write ran unchanged. Please report this error"


def count_miss(table: str, cause: Cause) -> None:
    """Add a miss to the metric."""
    with _lock:
        _counts[table, cause.name.lower()] += 1


def report_miss(table: str, cause: Cause, reported: set[str]) -> None:
    """Count a miss, and log it unless ``reported`` has its cause."""
    count_miss(table, cause)
    if cause.name not in reported:
        reported.add(cause.name)
        _LOG.warning(
            "A write may have changed the table %r without an event on every affected channel. "
            "%s, or publish from a trigger that calls tidegate_publish. Logged only once; the "
            "metric capture_misses counts every miss.",
            table,
            cause.value,
            exc_info=sys.exception() if cause is Cause.ERROR else None,
        )


def read_metrics() -> dict[str, dict[tuple[str, ...], int]]:
    """Return this process's misses by table and cause."""
    with _lock:
        return {"capture_misses": dict(_counts)}
