"""Creates and drops the tables through Django's connection, which also reaches in-memory SQLite."""

from __future__ import annotations

import logging
import re
from typing import Any, Final

from django.db import connections, router, transaction

from tidegate.django.databases import VENDORS

_LOG: Final = logging.getLogger("tidegate.live")
_TABLE: Final = re.compile(r"\s*(?:CREATE TABLE|CREATE (?:UNIQUE )?INDEX \w+ ON|INSERT INTO) (\w+)")


def create_tables(connection: Any) -> None:
    """Create the tables and functions that are missing. `tidegate db upgrade` may have run."""
    from tidegate.events.sql.migrations import schema_sql  # noqa: PLC0415

    if connection.vendor not in VENDORS:
        return
    existing = connection.introspection.table_names()
    with connection.cursor() as cursor:
        for statement in schema_sql(connection.vendor).split(";")[:-1]:
            if not (table := _TABLE.match(statement)) or table[1] not in existing:
                cursor.execute(statement)


def drop_tables(connection: Any) -> None:
    """Drop the tables and functions, unless `tidegate db upgrade` also manages them."""
    from tidegate.events.sql.migrations import build_drop_sql  # noqa: PLC0415

    # A tenant's schema may have none, and its search path would lead to the shared ones.
    existing = connection.introspection.table_names()
    if connection.vendor not in VENDORS or "tidegate_relay_schema" not in existing:
        return
    with connection.cursor() as cursor:
        cursor.execute("SELECT version FROM tidegate_relay_schema")
        if cursor.fetchall():  # only that command writes this row
            _LOG.warning(
                "Kept Tidegate's tables, because `tidegate db upgrade` has run on them and another "
                "service may use them. `tidegate db sql --dialect %s --drop` prints the SQL that "
                "drops them.",
                connection.vendor,
            )
            return
        for statement in build_drop_sql(connection.vendor).split(";")[:-1]:
            cursor.execute(statement)


def keep_tables_current(using: str, **_: object) -> None:
    """Before ``migrate``, add what a newer release needs, or everything if migrations are off."""
    from django.db.migrations.loader import MigrationLoader  # noqa: PLC0415

    connection = connections[using]
    disabled = MigrationLoader.migrations_module("tidegate")[0] is None
    if router.allow_migrate(using, "tidegate") and (
        disabled or "tidegate_schema" in connection.introspection.table_names()
    ):
        with transaction.atomic(using):
            create_tables(connection)
