"""Reads the SQL of a statement that an application passes to its driver."""

from __future__ import annotations

from string.templatelib import Interpolation, Template
from typing import Any


def read_text(statement: Any, driver_connection: Any) -> str:
    """Return a statement as a string, or an empty string if the driver will reject it.

    Drivers also accept bytes, and psycopg accepts composed SQL and template strings. A template's
    values become placeholders.
    """
    if isinstance(statement, str):
        return statement
    if isinstance(statement, bytes):
        return statement.decode(errors="replace")
    if isinstance(statement, Template):
        return "".join(_read_part(part, driver_connection) for part in statement)
    try:
        return str(statement.as_string(driver_connection))
    except Exception:  # noqa: BLE001 - the application must get the error from its own call
        return ""


def read_sent_text(statement: Any, connection: Any) -> str:
    """Like `read_text`, in a listener of a SQLAlchemy connection."""
    if isinstance(statement, str):  # every statement passes here, and reaching the driver is slow
        return statement
    return read_text(statement, connection.connection.driver_connection)


def _read_part(part: str | Interpolation[Any], driver_connection: Any) -> str:
    """Follow psycopg's formats: ``i`` is an identifier, and ``q`` is nested SQL."""
    if isinstance(part, str):
        return part
    if part.format_spec == "i" and isinstance(part.value, str):
        return '"' + part.value.replace('"', '""') + '"'
    if part.format_spec in ("i", "q"):
        return read_text(part.value, driver_connection)
    return "%s"
