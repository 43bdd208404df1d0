"""Creates Tidegate's tables through Django's connection, which also reaches in-memory SQLite."""

from __future__ import annotations

import re
from typing import Any, Final

from django.db import connections, router, transaction
from django.db.migrations.loader import MigrationLoader

from tidegate.django.databases import VENDORS
from tidegate.events.sql.migrations import schema_sql

_TABLE: Final = re.compile(r"\s*(?:CREATE TABLE|CREATE (?:UNIQUE )?INDEX \w+ ON|INSERT INTO) (\w+)")


def create_tables(connection: Any) -> None:
    """Create the tables and functions that are missing. `tidegate db upgrade` may have run."""
    if connection.vendor not in VENDORS:
        return
    existing = connection.introspection.table_names()
    with connection.cursor() as cursor:
        for statement in schema_sql(connection.vendor).split(";")[:-1]:
            if not (table := _TABLE.match(statement)) or table[1] not in existing:
                cursor.execute(statement)


def keep_tables_current(using: str, **_: object) -> None:
    """Before ``migrate``, add what a newer release needs, or everything if migrations are off."""
    connection = connections[using]
    disabled = MigrationLoader.migrations_module("tidegate")[0] is None
    if router.allow_migrate(using, "tidegate") and (
        disabled or "tidegate_schema" in connection.introspection.table_names()
    ):
        with transaction.atomic(using):
            create_tables(connection)
