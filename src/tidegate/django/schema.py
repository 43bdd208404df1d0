"""Creates and drops the tables through Django's connection, which also reaches in-memory SQLite."""

from __future__ import annotations

import logging
import re
from typing import Any, Final

from django.db import connections, router, transaction

from tidegate.capture.database import VENDORS

_LOG: Final = logging.getLogger("tidegate.live")
_TABLE: Final = re.compile(r"\s*(?:CREATE TABLE|CREATE (?:UNIQUE )?INDEX \w+ ON|INSERT INTO) (\w+)")


def create_tables(connection: Any) -> None:
    """Create the tables and functions that are missing. `tidegate db upgrade` may have run."""
    from tidegate.events.sql.migrations import schema_sql  # noqa: PLC0415
    from tidegate.events.sql.tables import CREATED_BY_DJANGO  # noqa: PLC0415

    if connection.vendor not in VENDORS:
        return
    existing = connection.introspection.table_names()
    with connection.cursor() as cursor:
        for statement in schema_sql(connection.vendor).split(";")[:-1]:
            if not (table := _TABLE.match(statement)) or table[1] not in existing:
                cursor.execute(statement)
        if {"tidegate_schema", "tidegate_relay_schema"}.isdisjoint(existing):
            cursor.execute("INSERT INTO tidegate_relay_schema VALUES (%s)", [CREATED_BY_DJANGO])


def drop_tables(connection: Any) -> None:
    """Drop the tables and functions, unless another service may use them."""
    from tidegate.events.sql.migrations import build_drop_sql  # noqa: PLC0415
    from tidegate.events.sql.tables import CREATED_BY_DJANGO  # noqa: PLC0415

    # A tenant's schema may have none, and its search path would lead to the shared ones.
    existing = connection.introspection.table_names()
    if connection.vendor not in VENDORS or "tidegate_relay_schema" not in existing:
        return
    with connection.cursor() as cursor:
        cursor.execute("SELECT version FROM tidegate_relay_schema")
        versions = [version for (version,) in cursor.fetchall()]
        if versions and CREATED_BY_DJANGO not in versions:  # no row: no relay has ever used them
            _LOG.warning(
                "Kept Tidegate's tables, because another service may use them: they are from an "
                "earlier release, or `tidegate db upgrade` has run on them. `tidegate db sql "
                "--dialect %s --drop` prints the SQL that drops them.",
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
