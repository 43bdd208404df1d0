"""The transactional outbox and its relay."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Final

from tidegate._internal.extras import build_lazy_getattr

if TYPE_CHECKING:
    from tidegate.events.outbox.admin import OutboxAdmin, OutboxRecord, OutboxStatus
    from tidegate.events.outbox.transport import OutboxTransport

__all__ = ["OutboxAdmin", "OutboxRecord", "OutboxStatus", "OutboxTransport"]

# Lazy, so that a process that only writes rows loads neither the relay nor SQLAlchemy.
_MODULES: Final = {
    "OutboxAdmin": "tidegate.events.outbox.admin",
    "OutboxRecord": "tidegate.events.outbox.admin",
    "OutboxStatus": "tidegate.events.outbox.admin",
    "OutboxTransport": "tidegate.events.outbox.transport",
}

if not TYPE_CHECKING:
    _import_name = build_lazy_getattr(__name__, _MODULES)

    def __getattr__(name: str) -> object:
        if name in _MODULES:
            import_module("tidegate.backends.sql.database")  # names a missing extra
        return _import_name(name)
