"""A job's note of the subscriptions that match its event, but got no job for it.

An ended subscription is skipped, and so are a handler's other versions. A requeued dead letter
skips those in which it did not fail.
A finished job leaves no trace, so only this note tells later whether a successor had the event.

The note is the job's first ``last_error``, and is empty if nobody was skipped. A job has no note
once it has failed or was copied. NULL also means that the skipped subscriptions are unknown.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import sqlalchemy as sa

if TYPE_CHECKING:
    from collections.abc import Collection


_PREFIX: Final = "Not queued for "


def build_note(skipped: Collection[str]) -> str:
    """Return the note for the ids of the skipped subscriptions."""
    return _PREFIX + " ".join(skipped) if skipped else ""


def remove_note(last_error: str | None) -> str | None:
    """Return a job's real error, if it has one."""
    if not last_error or last_error.startswith(_PREFIX):
        return None
    return last_error


def has_note(job: sa.Table) -> sa.ColumnElement[bool]:
    """Match the jobs that show which subscriptions were skipped."""
    return (job.c.last_error == "") | job.c.last_error.startswith(_PREFIX)


def has_skipped(job: sa.Table, handler_ids: Collection[str]) -> sa.ColumnElement[bool]:
    """Match the jobs whose note names any of these subscriptions. The result is never NULL."""
    note = sa.func.coalesce(job.c.last_error, "")
    named = [note.like(f"{_PREFIX}%{handler_id}%") for handler_id in handler_ids]
    return sa.or_(sa.false(), *named)


def has_skipped_any(job: sa.Table) -> sa.ColumnElement[bool]:
    """Match the jobs whose note names a subscription. The result is never NULL."""
    return sa.func.coalesce(job.c.last_error, "").startswith(_PREFIX)
