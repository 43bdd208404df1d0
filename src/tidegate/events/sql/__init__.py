"""The tables of the outbox and the inbox, and their migrations."""

import tidegate.backends.sql.database  # noqa: F401 - names the extra if SQLAlchemy is missing
from tidegate.events.sql import schema  # noqa: F401 - generated migrations call it
from tidegate.events.sql.metadata import outbox_metadata
from tidegate.events.sql.migrations import schema_sql, upgrade

__all__ = ["outbox_metadata", "schema_sql", "upgrade"]
