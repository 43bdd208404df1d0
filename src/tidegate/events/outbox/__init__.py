"""The transactional outbox and its relay."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import tidegate.backends.sql.database  # noqa: F401 - names the extra if SQLAlchemy is missing
from tidegate._internal.extras import build_lazy_getattr

if TYPE_CHECKING:
    from tidegate.events.outbox.admin import OutboxAdmin, OutboxRecord, OutboxStatus
    from tidegate.events.outbox.transport import OutboxTransport

__all__ = ["OutboxAdmin", "OutboxRecord", "OutboxStatus", "OutboxTransport"]

# Lazy, so that a process that only writes rows does not load the relay.
_MODULES: Final = {
    "OutboxAdmin": "tidegate.events.outbox.admin",
    "OutboxRecord": "tidegate.events.outbox.admin",
    "OutboxStatus": "tidegate.events.outbox.admin",
    "OutboxTransport": "tidegate.events.outbox.transport",
}

if not TYPE_CHECKING:
    __getattr__ = build_lazy_getattr(__name__, _MODULES)
