"""SQL conditions that tell which of a subscription's jobs another subscription has had."""

from __future__ import annotations

from typing import TYPE_CHECKING

import sqlalchemy as sa

from tidegate.events.outbox.handlers.owners import add_successors, select_types
from tidegate.events.outbox.handlers.skipped import has_note, has_skipped

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from tidegate.events.outbox.handlers.statements import HandlerRow


def match_inherited(
    job: sa.Table, heirs: Collection[HandlerRow], types: Collection[str]
) -> sa.ColumnElement[bool]:
    """Match the jobs of these types that remain although a recorded successor has had them."""
    had = [
        job.c.event_type.in_(select_types(heir, types)) & ~has_skipped(job, [heir.id])
        for heir in heirs
    ]
    return sa.or_(sa.false(), *had)


def match_lacking(
    job: sa.Table, heir: HandlerRow, types: Collection[str]
) -> sa.ColumnElement[bool]:
    """Match the jobs for ``heir``, unless their note shows that it has had a job of its own."""
    is_unknown = job.c.last_error.is_(None) | ~has_note(job)
    is_missed = (job.c.created_at <= heir.created_at) | has_skipped(job, [heir.id])
    return job.c.event_type.in_(select_types(heir, types)) & (is_unknown | is_missed)


def match_missed(
    job: sa.Table,
    heir: HandlerRow,
    old: HandlerRow,
    types: Collection[str],
    handlers: Mapping[str, HandlerRow],
) -> sa.ColumnElement[bool]:
    """Match the jobs of these types whose events are known not to have reached ``heir``."""

    def has_missed(handler_id: str) -> sa.ColumnElement[bool]:
        is_earlier = job.c.created_at <= handlers[handler_id].created_at
        return is_earlier | has_skipped(job, [handler_id])

    # Earlier successions may lead from `old` to `heir`. They have passed on the jobs of their
    # types, except for those that every subscription on the way has missed.
    successors = add_successors(old.successors.split(), handlers)
    way = [step for step in successors if heir.id in add_successors([step], handlers)]
    first_steps = [handlers[step] for step in way if step in old.successors.split()]
    passed_on = {name for step in first_steps for name in select_types(step, types)}
    was_left_out = sa.and_(has_skipped(job, way), *map(has_missed, way))
    # The jobs up to `last_job` may have been copied, and nothing records to whom.
    return (job.c.id > old.last_job) & sa.or_(
        job.c.event_type.in_(set(types) - passed_on) & has_missed(heir.id),
        job.c.event_type.in_(passed_on) & was_left_out,
    )
