"""Which subscriptions get the jobs of a handler that was renamed, moved or edited.

A *candidate* is newer than the stopped subscription, and looks like an edited version of it. All
handlers of one group and pattern look alike, so their names decide which candidates are *heirs*.
That is a guess, so it never passes jobs to or from an explicit name, unless the names are equal.

These rules are frozen. `Registry.hand_over` lets an operator settle any other case.
"""

from __future__ import annotations

import math
from collections import deque
from datetime import timedelta
from typing import TYPE_CHECKING, Final

from tidegate.events.model.patterns import Pattern

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    from tidegate.events.outbox.handlers.statements import HandlerRow


_MAX_OVERLAP: Final = timedelta(hours=1)
"""Subscriptions that run side by side for longer belong to different services, not to a deploy."""

NAME_MARK: Final = ":named"
"""A subscription's name is explicit if the handler table also has its id with this suffix.

Such a row has no target and has ended, so earlier releases ignore it until they expire it.
"""


def is_candidate(new: HandlerRow, old: HandlerRow) -> bool:
    """Whether ``new`` never ran beside ``old``, and looks like an edited version of it."""
    # A subscription is replaced only once. ``newest_peer_at`` is when the newest subscription
    # beside ``old`` was created, so any that is not newer already existed while ``old`` ran.
    if old.successors or new.created_at <= old.newest_peer_at:
        return False
    if new.state == "ended" and not new.successors:  # it can neither run jobs nor pass them on
        return False
    if new.name != old.name and old.seen_at > new.created_at + _MAX_OVERLAP:
        return False
    if not new.successors and old.seen_at > new.seen_at + _MAX_OVERLAP:
        return False  # its deploy was rolled back
    return _resembles(new, old)


def choose_heirs(
    old: HandlerRow, handlers: Mapping[str, HandlerRow], local: Collection[str]
) -> list[HandlerRow]:
    """Return the candidates whose names match ``old`` best, and no other handler better.

    Args:
        old: a subscription that no process runs.
        handlers: the subscriptions of all processes, by id.
        local: the ids of this process's subscriptions.
    """
    scores = {}
    for new in handlers.values():
        if is_candidate(new, old):
            score = _compare_names(new, old)
            rivals = list(_find_other_predecessors(new, old, handlers, local))
            # A handler of the old release is a candidate too, if its process started later. Its
            # own next version reveals that.
            rivals += _find_next_versions(new, handlers)
            if all(_compare_names(new, rival) <= score for rival in rivals):
                # Of names that tie, prefer those that stay in no rival's package.
                prefix = _count_common_prefix(new, old)
                tied = (rival for rival in rivals if _compare_names(new, rival) == score)
                is_closest = all(_count_common_prefix(new, rival) <= prefix for rival in tied)
                scores[new.id] = score, is_closest
    best = max(scores.values(), default=None)
    chosen = [heir_id for heir_id, score in scores.items() if score == best]
    # If the best match may not inherit, the jobs wait: a worse match is even less likely right.
    chosen = [heir_id for heir_id in chosen if _may_inherit(handlers[heir_id], old, handlers)]
    # An heir that has been replaced itself would never run the jobs, so its successors get them.
    return [handlers[heir_id] for heir_id in add_successors(chosen, handlers)]


def find_passed_over(
    old: HandlerRow,
    heirs: Collection[HandlerRow],
    handlers: Mapping[str, HandlerRow],
    local: Collection[str],
    running: Collection[str],
) -> Iterator[HandlerRow]:
    """Yield the candidates that are no heirs of ``old``, and replace no other handler either."""

    def replaces(new: HandlerRow, other: HandlerRow) -> bool:
        if other.id in running:  # its succession is still to come, if it has one
            return _compare_names(new, other) > _compare_names(new, old)
        return new.id in other.successors.split() or new in choose_heirs(other, handlers, local)

    for new in handlers.values():
        if new.state == "active" and is_candidate(new, old) and new not in heirs:
            others = _find_other_predecessors(new, old, handlers, local)
            if not any(replaces(new, other) for other in others):
                yield new


def add_successors(handler_ids: list[str], handlers: Mapping[str, HandlerRow]) -> list[str]:
    """Return the ids that are still in ``handlers``, followed by those of all their successors."""
    found = [handler_id for handler_id in handler_ids if handler_id in handlers]
    unvisited = deque(found)
    while unvisited:
        for successor in handlers[unvisited.popleft()].successors.split():
            if successor in handlers and successor not in found:
                found.append(successor)
                unvisited.append(successor)
    return found


def _may_inherit(new: HandlerRow, old: HandlerRow, handlers: Mapping[str, HandlerRow]) -> bool:
    is_explicit = new.id + NAME_MARK in handlers or old.id + NAME_MARK in handlers
    return new.name == old.name or not is_explicit


def _find_other_predecessors(
    new: HandlerRow, old: HandlerRow, handlers: Mapping[str, HandlerRow], local: Collection[str]
) -> Iterator[HandlerRow]:
    """Yield what ``new`` could be an edited version of, even if that runs or has been replaced."""
    for other in handlers.values():
        if other.created_at >= new.created_at or not _resembles(new, other):
            continue
        is_version_of_old = old.id in add_successors([other.id], handlers)
        if not is_version_of_old and not _shares_process(new, other, local):
            yield other


def _find_next_versions(
    handler: HandlerRow, handlers: Mapping[str, HandlerRow]
) -> Iterator[HandlerRow]:
    for other in handlers.values():
        if other.id in handler.successors.split() or is_candidate(other, handler):
            yield other


def _shares_process(new: HandlerRow, other: HandlerRow, local: Collection[str]) -> bool:
    if new.id in local:
        return other.id in local
    # This is less exact, because a succession advances ``newest_peer_at`` too.
    return not other.successors and new.created_at <= other.newest_peer_at


def _resembles(new: HandlerRow, old: HandlerRow) -> bool:
    if new.target != old.target:
        return False
    if new.name == old.name and Pattern(new.pattern).overlaps(Pattern(old.pattern)):
        # The same handler, perhaps with an edited pattern or a first group.
        return new.group_name == old.group_name or old.group_name is None
    # A renamed handler keeps its group and pattern.
    return (new.group_name, new.pattern) == (old.group_name, old.pattern)


def _compare_names(new: HandlerRow, old: HandlerRow) -> float:
    """Return the length of the names' common dotted suffix. Equal names beat any suffix."""
    if new.name == old.name:
        return math.inf
    new_parts = new.name.split(".")
    old_parts = old.name.split(".")
    length = 0
    while new_parts and old_parts and new_parts.pop() == old_parts.pop():
        length += 1
    return length


def _count_common_prefix(new: HandlerRow, old: HandlerRow) -> int:
    length = 0
    for new_part, old_part in zip(new.name.split("."), old.name.split("."), strict=False):
        if new_part != old_part:
            break
        length += 1
    return length
