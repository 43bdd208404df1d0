"""Which parts of a process are failing, and why. Probes, metrics and the dashboard read this."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from tidegate._internal.clock import monotonic
from tidegate._internal.results import encodable

Problems = Mapping[str, str | None]
"""Why each part is failing, by its name. ``None`` for a part that works."""

_MAX_REASON: Final = 500
_RECENT_SECONDS: Final = 10.0
_CREDENTIALS: Final = re.compile(r"(?<=://)\S*(?=@)|(?<=password=)\S+|(?<=token=)\S+")
# Redaction can miss a host name or a secret, so public output quotes only these phrases.
# The first match wins.
_CAUSES: Final = (
    *("maxmemory", "out of memory", "no space left", "disk is full", "insufficient resources"),
    *("insufficient storage", "resource limits exceeded", "maximum bytes exceeded", "is full"),
    *("read only", "read-only", "readonly", "misconf", "noreplicas", "clusterdown", "loading"),
    *("too many connections", "too many clients", "max number of clients", "maximum connections"),
    *("authentication", "authorization", "password", "permission", "access denied", "certificate"),
    *("db upgrade", "database is locked", "starting up", "shutting down", "standing by", "stuck"),
    *("connection refused", "connect call failed", "connection reset", "name or service not known"),
    *("stopped responding", "did not respond", "no response", "timed out", "timeout"),
    *("closed", "connection lost", "disconnected", "cannot connect", "unavailable"),
)


class Stall(str):
    """The problem of a handler that has stopped reading until some of its retries have ended."""

    __slots__ = ()


@encodable
class Fault(msgspec.Struct, frozen=True):
    """A failing part.

    Attributes:
        part: such as ``broker`` or ``relay to live``.
        reason: the error message. It can name internal hosts, so show it only to administrators.
        cause: a phrase of the reason that is safe to publish, or ``other``.
        stalled: whether the part is a handler that only waits for its retries.
    """

    part: str
    reason: str
    cause: str
    stalled: bool = False


class Monitored(ABC):
    """A transport that reports the state of its parts."""

    @abstractmethod
    def find_problems(self) -> Problems:
        """Return the last known state, without I/O. May be called from any thread."""


class RecentError:
    """The last error of an operation that may never run again, and is thus forgotten after 10 s."""

    def __init__(self) -> None:
        self._problem: str | None = None
        self._until = 0.0

    def record(self, error: BaseException | str) -> None:
        """Replace the error."""
        self._problem, self._until = describe_problem(error), monotonic() + _RECENT_SECONDS

    @property
    def problem(self) -> str | None:
        """The error's message, unless it has been forgotten."""
        return self._problem if monotonic() < self._until else None


class Health:
    """The state of the parts of a gateway or an event bus. Any thread can read it, without I/O."""

    def __init__(self, *sources: Callable[[], Problems]) -> None:
        self.sources = list(sources)

    def faults(self, *, include_stalled: bool = False) -> list[Fault]:
        """List the failing parts. A readiness check may require that there are none.

        Args:
            include_stalled: also list the handlers that are waiting for retries. A new process
                inherits that state, so a readiness check that counts it blocks the deploy of a fix.
        """
        faults = [
            Fault(
                part,
                _CREDENTIALS.sub("***", str(problem))[:_MAX_REASON],
                _find_cause(problem),
                stalled=isinstance(problem, Stall),
            )
            for part, problem in self.find_problems().items()
            if problem is not None
        ]
        return [fault for fault in faults if include_stalled or not fault.stalled]

    def readings(self) -> dict[str, dict[tuple[str, ...], int]]:
        """Return the metrics; see `tidegate.metrics.Readings`."""
        parts = self.find_problems().items()
        return {
            "part_up": {(part,): int(problem is None) for part, problem in parts},
            "fault": {(part, _find_cause(text)): 1 for part, text in parts if text is not None},
        }

    def find_problems(self) -> Problems:
        """Return all parts. One that several sources report is failing if any of them says so."""
        found: dict[str, str | None] = {}
        for source in self.sources.copy():
            for part, problem in source().items():
                known = found.get(part)
                # A stalled handler must not hide an error, which `faults` has to list.
                is_minor = not known or isinstance(known, Stall)
                found[part] = (problem or known) if is_minor else known
        return found


def describe_problem(error: BaseException | str) -> str:
    """Return an error's message on one line, or its class if it has none."""
    return " ".join(str(error).split()) or type(error).__name__


def _find_cause(problem: str) -> str:
    if isinstance(problem, Stall):
        return "waiting for retries"
    text = problem.lower()
    return next((phrase for phrase in _CAUSES if phrase in text), "other")
