"""The bus's tables in an application's Alembic migrations. `Live` has ``tidegate.live.schema``.

Generated migrations call these functions, so their names, arguments and results must not change.
"""

from __future__ import annotations

from typing import Any

import sqlalchemy as sa

from tidegate.errors import SchemaMismatch
from tidegate.events.alembic_plugin import MIGRATION_VERSION
from tidegate.events.sql.migrations import build_postgres_schema, create_missing_tables
from tidegate.events.sql.tables import Tables

__all__ = ["downgrade", "upgrade"]


def upgrade(op: Any, *, version: int, schema: str | None = None) -> None:
    """In an Alembic migration, create the bus's tables of a version. Safe to repeat.

    Raises:
        SchemaMismatch: this release does not know the version.
    """
    _check_version(version, MIGRATION_VERSION)
    context = op.get_context()
    tables = Tables(sa.MetaData(schema=schema))
    actual = schema if context.as_sql else op.get_bind().schema_for_object(tables.outbox)
    if actual and context.dialect.name == "postgresql":
        op.execute(build_postgres_schema(actual))
    if not context.as_sql:
        create_missing_tables(op.get_bind(), tables)
        return
    # `alembic upgrade --sql` has no database to inspect.
    for table in tables.metadata.sorted_tables:
        op.execute(sa.schema.CreateTable(table))
        for index in sorted(table.indexes, key=lambda index: str(index.name)):
            op.execute(sa.schema.CreateIndex(index))


def downgrade(op: Any, *, version: int, schema: str | None = None) -> None:
    """In an Alembic migration, return to a version. Version 0 has none of the bus's tables.

    Raises:
        SchemaMismatch: this release does not know the version.
    """
    _check_version(version, 0)
    for table in Tables(sa.MetaData(schema=schema)).metadata.sorted_tables:
        op.execute(sa.schema.DropTable(table, if_exists=True))


def _check_version(version: int, supported: int) -> None:
    if version != supported:
        raise SchemaMismatch(
            f"The migration asks for version {version!r} of the bus's tables, but this release "
            f"migrates only from 0 to {MIGRATION_VERSION} and back. Upgrade Tidegate."
        )
