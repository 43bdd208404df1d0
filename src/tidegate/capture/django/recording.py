"""Commit callbacks, such as the one that passes events to `capture_published`.

``TestCase`` never commits. There, leaving the application's outermost ``atomic`` block counts.
"""

from __future__ import annotations

import logging
from functools import cache
from typing import TYPE_CHECKING, Any

import django

from tidegate.capture.recording import record

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from tidegate.capture.frames import LiveEvent
    from tidegate.events.transports.base import Frame


class AfterCommit:
    """A callback that runs unless its transaction or savepoint rolls back."""

    def __call__(self) -> None:
        """Act on the commit."""
        raise NotImplementedError

    def schedule(self, connection: Any) -> None:
        """Run after the current ``atomic`` block's commit, or now if there is none."""
        if not connection.in_atomic_block:
            self()
            return
        connection.on_commit(self)
        if _is_from_test(connection.atomic_blocks[0]):
            if _watch_savepoints not in connection.execute_wrappers:
                connection.execute_wrappers.insert(0, _watch_savepoints)  # Django pops from the end
            _run_callbacks(connection)


class Recording(AfterCommit):
    """Passes events to `capture_published`."""

    def __init__(self, events: Sequence[tuple[LiveEvent, Frame]]) -> None:
        self._events = events

    def __call__(self) -> None:
        """Record the events."""
        for event, frame in self._events:
            record(event, frame)


def _watch_savepoints(execute: Callable[..., Any], sql: Any, *args: Any) -> Any:
    result = execute(sql, *args)
    if isinstance(sql, str) and sql.startswith("RELEASE SAVEPOINT"):
        _run_callbacks(args[-1]["connection"])
    return result


def _run_callbacks(connection: Any) -> None:
    """Run our callbacks if only a test's own blocks could still roll the events back."""
    blocks = connection.atomic_blocks
    if (
        blocks
        and _is_from_test(blocks[0])
        and all(_is_from_test(block) or not block.savepoint for block in blocks)
    ):
        ours = [entry for entry in connection.run_on_commit if isinstance(entry[1], AfterCommit)]
        for entry in ours:
            connection.run_on_commit.remove(entry)
            _savepoints, callback, *_ = entry
            callback()


def _is_from_test(block: Any) -> bool:
    if not hasattr(block, "_from_testcase"):
        _warn_about_version()
    return getattr(block, "_from_testcase", False)


@cache
def _warn_about_version() -> None:
    logging.getLogger("tidegate.live").warning(
        "Django %s no longer marks the transactions of TestCase with _from_testcase, so "
        "capture_published sees no events there. Use TransactionTestCase, or upgrade Tidegate.",
        django.__version__,
    )
