"""Adds a query's result to a poll, unless the client has it.

The poll's last id is ``CURSOR.DIGEST.TIME``. The digest is that of the client's result, so it holds
for any process. The time is one at which that result was current.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

from tidegate.gateway.frames import stream_cursor

if TYPE_CHECKING:
    from tidegate.queries.results import SharedResult


_EXTENDED: Final = re.compile(r"([^.]+\.[^.]+)\.([0-9a-z]{0,24})\.([0-9]{1,15})")


class Held(NamedTuple):
    """What a client holds: a result's digest, or an empty one, and a Unix time."""

    digest: str
    since_ms: int


def split_cursor(given: str | None) -> tuple[str | None, Held | None]:
    """Separate the gateway's cursor from what `encode_result` has added."""
    found = _EXTENDED.fullmatch(given or "")
    return (found[1], Held(found[2], int(found[3]))) if found else (given, None)


def encode_result(
    shared: SharedResult, cursor: str, held: Held | None, polled_ms: int, *, is_current: bool
) -> bytes:
    """Return a poll's last frame.

    Args:
        shared: the result.
        cursor: the cursor after the poll's events.
        held: what the client has.
        polled_ms: the Unix time before the poll read the heads.
        is_current: the result covers those heads.
    """
    outcome, held = shared.outcome, held or Held("", polled_ms)
    frame = stream_cursor(polled_ms).sse
    # A slow query on busy channels is never current. Its results still move the client forward.
    if outcome and (is_current or outcome.failed or shared.evaluated_ms > held.since_ms):
        frame = frame if outcome.digest == held.digest else outcome.sse
        held = Held(outcome.digest, polled_ms if is_current else shared.evaluated_ms)
    return f"id: {cursor}.{held.digest}.{held.since_ms}\n".encode() + frame
