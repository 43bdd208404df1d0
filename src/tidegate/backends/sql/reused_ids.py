"""Explains the duplicate-key errors of a PostgreSQL outbox that was moved without its sequences."""

from __future__ import annotations

from typing import Any, Final

SEQUENCE_ADVICE: Final = (
    "An id sequence is behind its rows. Run `tidegate db upgrade` as the table's owner."
)
_UNIQUE_VIOLATION: Final = "23505"
_TABLES: Final = ("tidegate_outbox", "tidegate_outbox_history")


def is_reused_id(error: BaseException) -> bool:
    """Return whether an error of any driver reports a duplicate id in the outbox or its history."""
    # SQLAlchemy and Django wrap the driver's error. SQLAlchemy wraps that of asyncpg twice.
    wrapped = getattr(error, "orig", None) or error
    return _reports_reused_id(wrapped) or _reports_reused_id(wrapped.__cause__)


def explain_reused_id(error: BaseException) -> None:
    """Add the advice to such an error's message. Applications catch its class, so that stays."""
    if is_reused_id(error) and SEQUENCE_ADVICE not in str(error):
        message, *rest = error.args
        error.args = (f"{message}\n{SEQUENCE_ADVICE}", *rest)


def _reports_reused_id(error: BaseException | None) -> bool:
    fields: Any = getattr(error, "diag", error)  # psycopg has `diag`, and asyncpg has not
    if getattr(fields, "sqlstate", None) != _UNIQUE_VIOLATION:
        return False
    # The application's naming convention may have named the primary key, so check the column.
    # A role that may not read the table gets no detail.
    detail = getattr(fields, "message_detail", None) or getattr(fields, "detail", None)
    is_about_id = not detail or "(id)=" in detail
    return is_about_id and getattr(fields, "table_name", None) in _TABLES
