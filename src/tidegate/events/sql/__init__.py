"""The tables of the outbox and the inbox, and their migrations."""

# ruff: noqa: E402 - `import_module` comes first, because an import statement may be lazy
from importlib import import_module

import_module("tidegate.backends.sql.database")  # names the extra if SQLAlchemy is missing

from tidegate.events.sql import schema  # noqa: F401 - generated migrations call it
from tidegate.events.sql.metadata import outbox_metadata
from tidegate.events.sql.migrations import schema_sql, upgrade

__all__ = ["outbox_metadata", "schema_sql", "upgrade"]
