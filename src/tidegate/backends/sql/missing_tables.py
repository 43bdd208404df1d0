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
