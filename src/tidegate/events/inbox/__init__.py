"""Deduplicates deliveries by event id and consumer group, in the application's database."""

import tidegate.backends.sql.database  # noqa: F401 - names the extra if SQLAlchemy is missing
from tidegate.events.inbox.inbox import Inbox

__all__ = ["Inbox"]
