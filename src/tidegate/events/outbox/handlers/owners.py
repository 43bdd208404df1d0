"""Which subscriptions get a job for an event, and which new subscriptions are refused. No I/O.

A subscription's id includes its pattern, so a named handler whose pattern changes has several
subscriptions: its *versions*. An event becomes a job for only one of them. That is the version
which has been active the longest, so that a key's jobs stay in one queue during a deploy. A newer
version runs no job until it has taken that queue over. The oldest never waits, so none deadlock.

A takeover of several transactions splits the queue. Its first transaction therefore puts the old
version last in line, and marks it. If that version returns, it waits while the rest is moved.
"""

from __future__ import annotations

import hashlib
from collections import deque
from functools import cache, lru_cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tidegate.events.model.patterns import Pattern

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

    from tidegate.events.outbox.handlers.statements import HandlerRow
    from tidegate.events.outbox.row import Row
    from tidegate.events.transports.base import Frame

    type Handlers = Mapping[str, HandlerRow]
    type _FormatForget = Callable[[str], str]


NAME_MARK: Final = ":named"
"""A subscription's name is explicit if the handler table also has its id with this suffix.

Such a row has no target and has ended, so it gets no jobs. Its name is the handler's default name,
or is empty if that is unknown.
"""

TAKEOVER_MARK: Final = ":moving"
"""A row with this suffix, like that of `NAME_MARK`, exists while a version's queue is split."""

compile_pattern: Final = lru_cache(4096)(Pattern)


class Identity(NamedTuple):
    """What identifies a subscription across restarts and processes.

    A target alone identifies the owner of its events that match no subscription.
    """

    target: str
    name: str = ""
    group_name: str | None = None
    pattern: str = ""

    @property
    def id(self) -> str:
        """The stored id, which is also the name of the lease claim."""
        return "@" + hashlib.sha256(ascii(tuple(self)).encode()).hexdigest()[:16]


def overlap(first: Identity | HandlerRow, second: Identity | HandlerRow) -> bool:
    """Whether some event matches both subscriptions."""
    if first.target != second.target:
        return False
    return compile_pattern(first.pattern).overlaps(compile_pattern(second.pattern))


def are_namesakes(first: Identity | HandlerRow, second: Identity | HandlerRow) -> bool:
    """Whether two subscriptions differ only in their patterns, and those overlap."""
    if (first.name, first.group_name) != (second.name, second.group_name):
        return False
    return first.pattern != second.pattern and overlap(first, second)


def are_versions(first: HandlerRow, second: HandlerRow, handlers: Handlers) -> bool:
    """Whether two subscriptions are one handler before and after a change of its pattern."""
    if not are_namesakes(first, second):
        return False
    if first.id + NAME_MARK not in handlers and second.id + NAME_MARK not in handlers:
        return False  # different lambdas, closures and bound methods share their default name
    if first.id in second.successors.split() or second.id in first.successors.split():
        return True
    # Namesakes that one bus has had side by side may be different functions.
    older, newer = sorted((first, second), key=lambda row: row.created_at)
    return newer.created_at > older.newest_peer_at


def is_ahead(first: HandlerRow, second: HandlerRow, handlers: Handlers) -> bool:
    """Whether ``first`` is a version that gets the events which both subscriptions match."""
    is_older = first.state == "active" and first.created_at < second.created_at
    return is_older and are_versions(first, second, handlers)


def is_giving_way(old: HandlerRow, heirs: Collection[HandlerRow], handlers: Handlers) -> bool:
    """Whether ``old`` waits for ``heirs`` to finish a takeover, so that its workers run no job."""
    is_marked = old.id + TAKEOVER_MARK in handlers
    return is_marked and all(is_ahead(heir, old, handlers) for heir in heirs)


def can_go_last(old: HandlerRow, handlers: Handlers) -> bool:
    """Whether a new ``created_at`` would leave it apart from the namesakes in its own bus."""
    moved = old._replace(created_at=old.now)
    return all(
        are_versions(old, row, handlers) == are_versions(moved, row, handlers)
        for row in handlers.values()
    )


def explain_refusals(
    wanted: Collection[Identity],
    local: Mapping[Identity, str],
    handlers: Handlers,
    format_forget: _FormatForget,
) -> dict[Identity, str]:
    """Return the subscriptions that must not be registered, each with the reason.

    A renamed function looks like another service's new handler, and only its author can tell.

    Args:
        wanted: the subscriptions to register.
        local: all subscriptions of their bus; see `Registry.local`.
        handlers: the stored subscriptions, by id.
        format_forget: returns the command that ends the subscription with an id.
    """
    reasons = {}
    for new in wanted:
        if new.id not in handlers:
            explain = _explain_added_name if local.get(new) else _explain_refusal
            reasons[new] = explain(new, local, handlers, format_forget)
    return {new: reason for new, reason in reasons.items() if reason}


def addressees(delivered: str | None) -> list[str]:
    """Return the subscriptions that an outbox row is restricted to, because it failed there."""
    return [token for token in (delivered or "").split() if token.startswith("@")]


def matching(handlers: Collection[Any], target: str, event_type: str) -> list[str]:
    """Return the ids of the subscription rows that match an event, and have not ended."""
    return [
        handler.id
        for handler in handlers
        if handler.target == target
        and handler.state != "ended"
        and compile_pattern(handler.pattern).matches(event_type)
    ]


def choose_owners(
    handlers: Handlers, target: str, event_type: str, failed: Sequence[str] = ()
) -> list[str]:
    """Return the ids of the subscriptions that get a job for an event.

    A requeued dead letter is only for the handler in which it ``failed``, or its successors.
    """
    candidates = matching(handlers.values(), target, event_type)
    if wanted := [handlers[handler_id] for handler_id in add_successors(failed, handlers)]:
        candidates = [
            candidate
            for candidate in candidates
            if any(_stands_for(handlers[candidate], row, handlers) for row in wanted)
        ]
        candidates = candidates or [wanted[0].id]  # it has ended, but may return
    return _drop_other_versions((handlers[candidate] for candidate in candidates), handlers)


def find_owners(
    handlers: Handlers, target: str, events: Sequence[tuple[Row, Frame]]
) -> list[list[str]]:
    """Return, for each event, the ids of the subscriptions that get a job."""

    @cache
    def find(delivered: str | None, event_type: str) -> list[str]:
        return choose_owners(handlers, target, event_type, addressees(delivered))

    return [find(row.delivered, frame.envelope.type) for row, frame in events]


def find_skipped(
    handlers: Handlers,
    target: str,
    events: Sequence[tuple[Row, Frame]],
    owners: Sequence[list[str]],
) -> list[list[str]]:
    """Return, for each event, the ids of the subscriptions that match it but are no owners."""

    @cache
    def find(event_type: str, event_owners: frozenset[str]) -> list[str]:
        others = [row for row in handlers.values() if row.id not in event_owners]
        peers = [row for row in others if row.target == target]
        return [row.id for row in peers if compile_pattern(row.pattern).matches(event_type)]

    return [
        find(frame.envelope.type, frozenset(event_owners))
        for (_row, frame), event_owners in zip(events, owners, strict=True)
    ]


def add_successors(handler_ids: Sequence[str], handlers: Handlers) -> list[str]:
    """Return the ids that are still in ``handlers``, followed by those of all their successors."""
    found = [handler_id for handler_id in handler_ids if handler_id in handlers]
    unvisited = deque(found)
    while unvisited:
        for successor in handlers[unvisited.popleft()].successors.split():
            if successor in handlers and successor not in found:
                found.append(successor)
                unvisited.append(successor)
    return found


def select_types(handler: HandlerRow, types: Collection[str]) -> list[str]:
    """Return the event types that a subscription's pattern matches."""
    return [name for name in types if compile_pattern(handler.pattern).matches(name)]


def list_successors(old: HandlerRow, handlers: Handlers) -> list[HandlerRow]:
    """Return the direct successors that are still stored."""
    return [handlers[heir_id] for heir_id in old.successors.split() if heir_id in handlers]


def _explain_added_name(
    new: Identity, local: Mapping[Identity, str], handlers: Handlers, format_forget: _FormatForget
) -> str:
    unnamed = new._replace(name=local[new])
    old = handlers.get(unnamed.id)
    if old is None or old.state != "active" or unnamed in local or old.id + NAME_MARK in handlers:
        return ""
    return (
        f"The handler {new.name} on {new.pattern} is new, and the database has its function "
        f"without a name=, as {old.name} ({old.id}). If that is the same handler, its events could "
        f'run twice: pass name="{old.name}" to keep its jobs. If it is another one, give this one '
        f"its own group=. If it will not return, end it with {format_forget(old.id)}."
    )


def _explain_refusal(
    new: Identity, local: Mapping[Identity, str], handlers: Handlers, format_forget: _FormatForget
) -> str:
    local_ids = {identity.id for identity in local}
    named = [identity for identity, default_name in local.items() if default_name]
    missing = []
    for row in handlers.values():
        if row.state != "active" or row.id in local_ids:
            continue
        if mark := handlers.get(row.id + NAME_MARK):
            has_lost_its_name = mark.name == new.name and row.name != new.name
            if not has_lost_its_name:
                continue
        is_continued = any(are_namesakes(row, identity) for identity in named)
        if row.group_name == new.group_name and overlap(row, new) and not is_continued:
            missing.append(row)
    if not missing:
        return ""
    missing.sort(key=lambda row: row.name)
    stored = " and ".join(f"{row.name} on {row.pattern} ({row.id})" for row in missing)
    names = " or ".join(f'name="{row.name}"' for row in missing)
    commands = " or ".join(format_forget(row.id) for row in missing)
    return (
        f"The handler {new.name} on {new.pattern} is new and has no name=, and the database has "
        f"{stored}, which this bus lacks. If you renamed, moved or edited that handler, its events "
        f"could run twice: pass {names} to keep its jobs. A new handler needs any other name=. If "
        f"the old handler will not return, end it with {commands}."
    )


def _stands_for(row: HandlerRow, other: HandlerRow, handlers: Handlers) -> bool:
    return row.id == other.id or are_versions(row, other, handlers)


def _drop_other_versions(rows: Iterable[HandlerRow], handlers: Handlers) -> list[str]:
    chosen: dict[str, list[HandlerRow]] = {}  # by name
    for row in sorted(rows, key=lambda row: (row.state != "active", row.created_at)):
        namesakes = chosen.setdefault(row.name, [])
        if not any(are_versions(row, other, handlers) for other in namesakes):
            namesakes.append(row)
    return [row.id for namesakes in chosen.values() for row in namesakes]
