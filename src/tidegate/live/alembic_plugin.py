"""The Alembic plugin, under the name that the entry point of installed releases has."""

from tidegate.events.alembic_plugin import (
    LIVE_OUTBOX,
    MIGRATION_VERSION,
    PLUGIN,
    find_outboxes,
    register,
)

__all__ = ["LIVE_OUTBOX", "MIGRATION_VERSION", "PLUGIN", "find_outboxes", "register"]
