"""Passes committed events to `capture_published`.

``TestCase`` never commits. There, leaving the application's outermost ``atomic`` block counts.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tidegate.live.recording import record

if TYPE_CHECKING:
    from collections.abc import Callable

    from tidegate.events.transports.base import Frame
    from tidegate.live.frames import LiveEvent


class _Recording:
    def __init__(self, events: list[tuple[LiveEvent, Frame]]) -> None:
        self._events = events

    def __call__(self) -> None:
        for event, frame in self._events:
            record(event, frame)


def record_on_commit(connection: Any, events: list[tuple[LiveEvent, Frame]]) -> None:
    """Record events unless their transaction or savepoint rolls back."""
    connection.on_commit(_Recording(events))
    if _is_from_test(connection.atomic_blocks[0]):
        if _watch_savepoints not in connection.execute_wrappers:
            connection.execute_wrappers.insert(0, _watch_savepoints)  # Django pops from the end
        _run_recordings(connection)


def _watch_savepoints(execute: Callable[..., Any], sql: Any, *args: Any) -> Any:
    result = execute(sql, *args)
    if isinstance(sql, str) and sql.startswith("RELEASE SAVEPOINT"):
        _run_recordings(args[-1]["connection"])
    return result


def _run_recordings(connection: Any) -> None:
    blocks = connection.atomic_blocks
    if (
        blocks
        and _is_from_test(blocks[0])
        and all(_is_from_test(one) or not one.savepoint for one in blocks)
    ):
        for entry in [one for one in connection.run_on_commit if isinstance(one[1], _Recording)]:
            connection.run_on_commit.remove(entry)
            entry[1]()


def _is_from_test(block: Any) -> bool:
    return getattr(block, "_from_testcase", False)
