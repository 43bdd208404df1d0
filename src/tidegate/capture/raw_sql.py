"""Recognizes raw SQL that writes a watched table, which neither ORM can describe.

Its rows are unknown, so only a channel without placeholders gets an event, ``NAME.changed``. That
event must never fail the write. Wherever an event is missing, the commit logs a warning.
"""

from __future__ import annotations

import logging
import re
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from tidegate.capture.database import Database

_LOG: Final = logging.getLogger("tidegate.live")
_VERB: Final = re.compile(r"(?i)\b(?:INSERT|REPLACE|UPDATE|DELETE|TRUNCATE|MERGE|COPY)\b")
_DEFINITION: Final = re.compile(r"(?i)\s*(?:CREATE|ALTER|DROP|GRANT|REVOKE|EXPLAIN|COMMENT)\b")
NOT_CODE: Final = re.compile(r"'[^']*'|--[^\n]*|/\*.*?\*/", re.DOTALL)
_PART: Final = r"""(?:"[^"]+"|`[^`]+`|\[[^\]]+\]|[\w$]+)"""
_TABLE: Final = rf"{_PART}(?:\s*\.\s*{_PART})*"
_MODIFIERS: Final = r"(?:\s+(?:OR\s+\w+|LOW_PRIORITY|HIGH_PRIORITY|QUICK|IGNORE))*"
_WRITE: Final = re.compile(
    rf"""\b(?:
        (?:(?:INSERT|REPLACE|MERGE){_MODIFIERS}(?:\s+INTO)? | UPDATE{_MODIFIERS}
        | DELETE{_MODIFIERS}(?:\s+{_PART})?\s+FROM) \s+ (?:ONLY\s+)? ({_TABLE})
        | TRUNCATE\s+(?:TABLE\s+)?(?:ONLY\s+)? ({_TABLE}(?:\s*,\s*{_TABLE})*)
        | COPY\s+({_TABLE})\s*(?:\([^)]*\))?\s*FROM\b
    )""",
    re.IGNORECASE | re.VERBOSE,
)
_COUNTED: Final = re.compile(r"(?i)\s*(?:INSERT|UPDATE|DELETE)\b")
_NEXT_STATEMENT: Final = re.compile(r";\s*[^\s;]")
# Other schemas may have the outboxes of other services.
_POSTGRES_MAY_INSERT: Final = """
SELECT coalesce(bool_and(may_insert) FILTER (WHERE is_visible), bool_and(may_insert)) FROM (
    SELECT pg_table_is_visible(c.oid) AS is_visible,
        has_table_privilege(c.oid, 'INSERT') AND has_schema_privilege(n.oid, 'USAGE')
        AND (NOT row_security_active(c.oid) OR c.oid IN (SELECT polrelid FROM pg_catalog.pg_policy))
        AS may_insert
    FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace
    WHERE relname = 'tidegate_outbox' AND relkind IN ('r', 'p')
        AND CAST(%s AS text) IN ('', CAST(nspname AS text))
        AND current_setting('transaction_read_only') = 'off'
        -- keep_lastval creates a temporary sequence, and PREPARE TRANSACTION refuses its use.
        AND has_database_privilege(current_database(), 'TEMPORARY')
        AND current_setting('max_prepared_transactions') = '0'
        AND NOT EXISTS (
            SELECT FROM pg_catalog.pg_event_trigger
            WHERE evtevent = 'ddl_command_start' AND evtenabled <> 'D'
        )
) AS outboxes"""
_MYSQL_REFUSALS: Final = frozenset({1044, 1046, 1100, 1142, 1143, 1146, 1290, 1792, 1836})
"""The errors for a table that is forbidden, missing, read-only or left out of ``LOCK TABLES``."""
_POSTGRES_ABORTED: Final = "25P02"


def find_written_tables(sql: str) -> set[str]:
    """Return the tables that a statement writes, in lower case and without their schemas."""
    if not _VERB.search(sql) or _DEFINITION.match(code := NOT_CODE.sub(" ", sql)):
        return set()
    return {
        re.findall(_PART, table)[-1].strip('"`[]').lower()
        for groups in _WRITE.findall(code)
        for table in re.findall(_TABLE, "".join(groups))
    }


def count_rows(sql: str, cursor: Any) -> int | None:
    """Return how many rows a statement has written, if its cursor certainly knows that."""
    code = NOT_CODE.sub(" ", sql)
    if cursor is None or not _COUNTED.match(code) or _NEXT_STATEMENT.search(code):
        return None
    if cursor.description is not None:  # some drivers count a returned row when it is fetched
        return None
    return cursor.rowcount if cursor.rowcount >= 0 else None


def can_insert_events(database: Database, sql: str, schema: str | None = None) -> bool:
    """Return whether the connection that has just run `sql` can write to the outbox.

    The application's raw SQL may run before Tidegate's migration, or with fewer permissions.
    `schema` is the outbox's, if that is configured.
    """
    if database.vendor == "postgresql":  # where a failed statement aborts the transaction
        try:
            return bool(database.fetch_unlogged(_POSTGRES_MAY_INSERT, [schema or ""])[0][0])
        except database.errors as error:
            cause = getattr(error, "orig", None)
            if getattr(cause, "sqlstate", getattr(cause, "pgcode", None)) != _POSTGRES_ABORTED:
                raise
            return False  # the commit will roll back
    if database.vendor == "sqlite":
        return database.catalog.has_outbox(database, None)
    if has_several_statements(sql):
        return False  # MySQL takes no statement until the caller has read all their results
    table = ".".join(map(database.quote, filter(None, [database.main_schema, "tidegate_outbox"])))
    try:
        database.fetch_unlogged(f"EXPLAIN INSERT INTO {table} (id) VALUES (NULL)")
    except database.errors as error:
        if not _MYSQL_REFUSALS.intersection(getattr(error, "orig", error).args[:1]):
            raise
        return False
    return True


def has_several_statements(sql: str) -> bool:
    """Return whether a string has code after a semicolon."""
    return bool(_NEXT_STATEMENT.search(NOT_CODE.sub(" ", sql)))


def is_definition(sql: str) -> bool:
    """Return whether a statement only stores or explains the SQL that it contains."""
    return bool(_DEFINITION.match(NOT_CODE.sub(" ", sql)))


def publishes_by_hand(sql: str) -> bool:
    """Return whether a statement calls ``tidegate_publish``."""
    return "tidegate_publish" in sql or "TIDEGATE_PUBLISH" in sql


def warn_about_raw_write(table: str, publish: str, suppress: str) -> None:
    """Log that a transaction changed a table unseen, with the names of the caller's remedies."""
    _LOG.warning(
        "Raw SQL wrote the watched table %r, and a channel got no event, because its name depends "
        "on the row or this connection has no usable outbox. Write through the ORM, call %s "
        "in the same transaction, or add a trigger that calls tidegate_publish. If no event is "
        "wanted, use `with %s:`. Logged only once.",
        table,
        publish,
        suppress,
    )
