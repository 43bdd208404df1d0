"""Reporting of problems that `publish` cannot raise, through a callback or the log."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from itertools import count
from typing import Any, Final, Literal

DiagnosticKind = Literal[
    "slow_client_warning", "client_evicted", "event_unserializable", "threadsafe_dropped"
]
DiagnosticCallback = Callable[[str, dict[str, Any]], None]

_log = logging.getLogger("tidegate.channel")

_GENERATIONS: Final = 8
_serials: Final = count()


def get_task_name() -> str | None:
    """Return the name of the running task, or ``None`` in a thread without one."""
    try:
        task = asyncio.current_task()
    except RuntimeError:
        return None
    return None if task is None else task.get_name()


class Diagnostics:
    """Queues reports and emits them in order once the channel's state is consistent.

    A callback may publish, subscribe, abort or close; the resulting reports follow after it
    returns. To prevent an endless loop, reports beyond eight such generations are only logged.
    """

    __slots__ = ("_callback", "_generation", "_name", "_pending", "creator", "serial")

    def __init__(self, name: str, callback: DiagnosticCallback | None) -> None:
        self._name = name
        # Both are the channel's, which has no room for another attribute.
        self.serial = next(_serials)
        self.creator = get_task_name()
        self._callback = callback
        self._pending: deque[tuple[int, DiagnosticKind, dict[str, Any]]] = deque()
        # Generation of the report being handled, or 0 outside a callback.
        self._generation = 0

    def add(self, kind: DiagnosticKind, data: dict[str, Any]) -> None:
        """Queue a report. `data` is copied so that the callback cannot modify a frame."""
        self._pending.append((self._generation + 1, kind, dict(data)))

    @property
    def pending(self) -> bool:
        """Whether any reports are queued."""
        return bool(self._pending)

    def flush(self) -> None:
        """Emit the queued reports, unless a flush is already running. Never raises."""
        if self._generation:
            return
        try:
            while self._pending:
                self._generation, kind, data = self._pending.popleft()
                self._emit(kind, data, self._generation > _GENERATIONS)
        finally:
            self._generation = 0

    def emit_from_thread(self, kind: DiagnosticKind, data: dict[str, Any]) -> None:
        """Emit one report in the calling thread. Never raises."""
        self._emit(kind, data, False)

    def _emit(self, kind: DiagnosticKind, data: dict[str, Any], log_only: bool) -> None:
        if self._callback is None or log_only:
            _log.warning("channel %r: %s %r", self._name, kind, data)
            return
        try:
            self._callback(kind, data)
        except Exception:  # noqa: BLE001 - the user's callback may raise anything
            _log.exception("channel %r: on_diagnostic(%r) failed", self._name, kind)
