"""An outbox row as one target sees it, and how the progress of all its targets is stored.

``delivered`` holds words that are separated by spaces:

- ``TARGET``: the target has accepted the event.
- ``TARGET>CHANNEL``: one of several channels has.
- ``TARGET=STATUS:ATTEMPTS:DUE``: the target's own state, if the remaining targets differ. The other
  columns then summarize the states, and ``blocked_key`` is the row's `mixed_key`. Without that key
  these words are outdated, as after a requeue.
"""

from __future__ import annotations

import math
import re
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

import msgspec
import sqlalchemy as sa

from tidegate.backends.sql.database import as_utc

MIXED: Final = b"\xff"
"""Sorts after every event key, because those are UTF-8."""

REQUEUED: Final = " "
"""Ends the ``targets`` of a history row that a requeue wrote. A split at spaces ignores it."""

_PRECEDENCE: Final = ("pending", "failed", "blocked", "dead")
_NOT_ASCII: Final = re.compile(r"[^\x01-\x7f]")
_ESCAPE: Final = re.compile(r"\\u\{([0-9a-f]{1,5}|10[0-9a-f]{4})\}")


class State(NamedTuple):
    """One target's progress with a row. ``due`` is the Unix time of a retry, by the database."""

    status: str
    attempts: int = 0
    due: float = 0.0


class Row(msgspec.Struct, gc=False):
    """The columns that a relay reads."""

    id: int
    slot: int
    status: str
    event_key: bytes | None
    targets: str
    channels: str
    attempts: int = 0
    delivered: str | None = None
    last_error: str | None = None
    due_at: datetime | None = None
    blocked_key: bytes | None = None
    frame: bytes = b""

    def states(self) -> dict[str, State]:
        """Return the state of each target that has not accepted the event."""
        words = (self.delivered or "").split()
        due = 0.0 if self.due_at is None else as_utc(self.due_at).timestamp()
        shared = State(self.status, self.attempts, due)
        states = {name: shared for name in self.targets.split() if name not in words}
        if self.blocked_key != mixed_key(self.id) or self.status == "dead":
            return states  # the row's own columns hold for all its targets
        for word in words:
            name, _, text = word.rpartition("=")
            if name in states:
                status, attempts, own_due = text.split(":")
                status = self.status if status == "pending" else status
                states[name] = State(status, int(attempts), float(own_due))
        if due + 0.01 < _first_due(states):  # `outbox requeue` has moved the retry forward
            return {name: state._replace(due=min(due, state.due)) for name, state in states.items()}
        return states

    def accepted_channels(self, target: str) -> list[str]:
        """Return the channels that have the event although ``target`` has not finished it."""
        words = (self.delivered or "").split()
        prefix = f"{target}>"
        return [word.removeprefix(prefix) for word in words if word.startswith(prefix)]

    def changed(self, target: str, state: State, channels: list[str]) -> dict[str, Any] | None:
        """Return the columns with a new state for ``target``; ``None`` if the row is complete."""
        states = self.states() | {target: state}
        # Drop this target's accepted channels and all states. They are written again below.
        outdated = (f"{target}>", *(f"{name}=" for name in self.targets.split()))
        words = [word for word in (self.delivered or "").split() if not word.startswith(outdated)]
        if state.status == "completed":
            del states[target]
            words.append(target)
        else:
            words += [f"{target}>{channel}" for channel in channels]
        if not states:
            return None

        # The columns show the state that needs attention first.
        status = min((remaining.status for remaining in states.values()), key=_PRECEDENCE.index)
        blocked_key = self.event_key if status == "blocked" else None
        if status != "dead" and len(set(states.values())) > 1:
            for name, own in states.items():
                words.append(f"{name}={own.status}:{own.attempts}:{own.due:.3f}")
            blocked_key = mixed_key(self.id)
        due = _first_due(states)
        return {
            "status": status,
            "attempts": max(remaining.attempts for remaining in states.values()),
            "delivered": " ".join(words) or None,
            "due_at": datetime.fromtimestamp(due, UTC) if due < math.inf else None,
            "failed_key": self.event_key if status == "failed" else None,
            "blocked_key": blocked_key,
        }


def accepted_targets(targets: str, delivered: str | None) -> list[str]:
    """Return the targets that have accepted an unfinished row, given those two columns."""
    words = (delivered or "").split()
    return [name for name in targets.split() if name in words]


def escape_error(text: str) -> str:
    """Return the ``last_error`` for a text. It is ASCII, which every database encoding can hold."""
    return _NOT_ASCII.sub(lambda found: f"\\u{{{ord(found[0]):x}}}", text)


def unescape_error(stored: str) -> str:
    """Reverse `escape_error` for printable characters."""

    def restore(found: re.Match[str]) -> str:
        character = chr(int(found[1], 16))
        return character if character.isprintable() else found[0]

    return _ESCAPE.sub(restore, stored)


def mixed_key(row_id: int) -> bytes:
    """Return the ``blocked_key`` that lists rows with differing targets in id order."""
    return MIXED + row_id.to_bytes(8)


def needs(outbox: sa.Table, target: str) -> sa.ColumnElement[bool]:
    """Match the rows that ``target`` has not accepted yet."""
    return _has(outbox.c.targets, f"{target} ") & ~_has(outbox.c.delivered, f"{target} ")


def has_status(outbox: sa.Table, target: str, status: str) -> sa.ColumnElement[bool]:
    """Match the rows whose status for ``target`` is ``status``, given that it `needs` them."""
    # As in `Row.states`, the ``status`` column applies unless the row is mixed and the target has a
    # state of its own other than pending.
    inherited = outbox.c.blocked_key.is_(None) | (outbox.c.blocked_key < MIXED)
    inherited |= _has(outbox.c.delivered, f"{target}=pending:")
    own = _has(outbox.c.delivered, f"{target}={status}:") & (outbox.c.status != "dead")
    return sa.case((inherited, outbox.c.status == status), else_=own)


def _has(column: sa.ColumnElement[str], start: str) -> sa.ColumnElement[bool]:
    """Match a column that has a word with this start. A final space makes it the whole word."""
    padded = " " + sa.func.coalesce(column, "") + " "
    return sa.func.replace(padded, f" {start}", "") != padded  # SQLite's LIKE ignores case


def _first_due(states: dict[str, State]) -> float:
    return min(
        (state.due for state in states.values() if state.status == "failed"), default=math.inf
    )
