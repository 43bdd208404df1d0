"""Errors for tables that no migration has created."""

from __future__ import annotations

from tidegate.errors import ConfigError, SchemaMismatch, TidegateError


class TablesMissing(TidegateError):
    """The tables do not exist.

    Attributes:
        problem: the message without the advice, for callers that have their own migrations.
    """

    def __init__(self, problem: str, advice: str) -> None:
        super().__init__(problem, advice)
        self.problem = problem

    def __str__(self) -> str:
        return " ".join(self.args)


class EventTablesMissing(TablesMissing, SchemaMismatch):
    """The tables of the outbox or the inbox do not exist."""


class BrokerTablesMissing(TablesMissing, ConfigError):
    """The tables of the PostgreSQL broker do not exist."""


def is_missing_table(error: BaseException) -> bool:
    """Return whether an error of any driver reports a missing Tidegate table."""
    cause = getattr(error, "orig", None) or error.__cause__ or error
    state = getattr(cause, "sqlstate", None) or getattr(cause, "pgcode", None)
    on_postgres = state == "42P01"
    on_mysql = cause.args[:1] == (1146,)
    on_sqlite = "no such table" in str(cause)
    return (on_postgres or on_mysql or on_sqlite) and "tidegate_" in str(cause)
