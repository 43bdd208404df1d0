"""Names of Tidegate's tables in plain SQL."""

from __future__ import annotations

from tidegate.backends.postgres.schema import quote_name


def qualify_table(dialect: str, schema: str, table: str) -> str:
    """Return ``schema.table``. MySQL's schema is empty if an option file names the database."""
    if not schema:
        return table
    if dialect == "mysql":
        return f"`{schema.replace('`', '``')}`.{table}"
    return f"{quote_name(schema)}.{table}"
