"""The transactional outbox and its relay."""

import tidegate.backends.sql.database  # noqa: F401 - names the extra if SQLAlchemy is missing
from tidegate.events.outbox.admin import OutboxAdmin, OutboxRecord, OutboxStatus
from tidegate.events.outbox.transport import OutboxTransport

__all__ = ["OutboxAdmin", "OutboxRecord", "OutboxStatus", "OutboxTransport"]
