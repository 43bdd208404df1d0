"""Deduplicates deliveries by event id and consumer group, in the application's database."""

# ruff: noqa: E402 - `import_module` comes first, because an import statement may be lazy
from importlib import import_module

import_module("tidegate.backends.sql.database")  # names the extra if SQLAlchemy is missing

from tidegate.events.inbox.inbox import Inbox

__all__ = ["Inbox"]
