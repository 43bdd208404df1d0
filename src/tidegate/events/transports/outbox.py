"""The former import path of `tidegate.events.outbox`, kept for released programs."""

from tidegate.events.outbox import OutboxAdmin, OutboxRecord, OutboxStatus, OutboxTransport

__all__ = ["OutboxAdmin", "OutboxRecord", "OutboxStatus", "OutboxTransport"]
