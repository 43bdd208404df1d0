"""Dead letters: creating them, redacting their errors and restoring their events. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from uuid import UUID, uuid5

from msgspec.structs import replace

from tidegate.errors import HandlerCrashed
from tidegate.events.envelope import DLQ_PREFIX, OWN_HEADERS
from tidegate.events.scrub import scrub, text_of

if TYPE_CHECKING:
    from datetime import datetime

    from tidegate.events.envelope import Envelope

__all__ = ["dead_letter", "deduplication_id", "describe_error", "is_dead_letter", "revived"]

_NAMESPACE: Final = UUID("0192d5a4-6f3e-7c1b-9a80-5d1e3f2b7c46")
_OURS: Final = frozenset(name for name in OWN_HEADERS if name.startswith("tidegate."))


def is_dead_letter(envelope: Envelope) -> bool:
    """Return whether an event is a dead letter. Those are never dead-lettered again."""
    return envelope.type.startswith(DLQ_PREFIX) or "tidegate.dlq" in envelope.headers


def deduplication_id(envelope: Envelope) -> str:
    """Return the id by which a repeated delivery is recognized.

    A requeued event that fails again produces a letter with the same id, but that is no repeat.
    """
    if envelope.type.startswith(DLQ_PREFIX):
        return f"{envelope.id}@{envelope.published_at.isoformat()}"
    return envelope.id


def describe_error(error: BaseException) -> str:
    """Return what a handler raised as one short line without credentials."""
    if isinstance(error, HandlerCrashed) and error.__cause__ is not None:
        error = error.__cause__
    return scrub(text_of(error))


def dead_letter(
    envelope: Envelope, error: BaseException, *, attempts: int, group: str | None, now: datetime
) -> Envelope | None:
    """Build the ``tidegate-dlq.TYPE`` event, or return ``None`` if this already is a dead letter.

    Its id derives from the event id and the group, so an inbox detects duplicates without confusing
    them with the original event. ``group`` is ``None`` for a relay or an ungrouped subscription.
    The error message is included with secrets redacted.
    """
    if is_dead_letter(envelope):
        return None
    headers = {name: value for name, value in envelope.headers.items() if name not in _OURS}
    headers["tidegate.dlq"] = "1"
    headers["tidegate.error"] = describe_error(error)
    headers["tidegate.attempts"] = str(attempts)
    headers["tidegate.causation_id"] = envelope.id
    if group is not None:
        headers["tidegate.group"] = group
    return replace(
        envelope,
        id=str(uuid5(_NAMESPACE, f"{envelope.id}\n{group or ''}")),
        type=DLQ_PREFIX + envelope.type,
        published_at=now,
        headers=headers,
    )


def revived(envelope: Envelope) -> Envelope:
    """Restore a dead letter's original event and id, for republishing.

    Raises:
        ValueError: the envelope is not a dead letter.
    """
    event_id = envelope.headers.get("tidegate.causation_id")
    if event_id is None or not envelope.type.startswith(DLQ_PREFIX):
        raise ValueError(f"event {envelope.id} is not a dead letter")
    return replace(
        envelope,
        id=event_id,
        type=envelope.type.removeprefix(DLQ_PREFIX),
        headers={name: value for name, value in envelope.headers.items() if name not in _OURS},
    )
