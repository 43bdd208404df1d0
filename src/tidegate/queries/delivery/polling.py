"""Adds a query's result to a poll, unless the client has it or a newer one.

The poll's last id is ``CURSOR.DIGEST.TIME``. The digest is that of the client's result, so it holds
for any process. The time is one by which that result had been read. Another result is newer only
if its evaluation started after that.

The route may choose another binding for the same URL, as after a switch of teams. So a hash of the
result's binding follows the digest, without a separator.
"""

from __future__ import annotations

import hashlib
import re
from typing import TYPE_CHECKING, Final, NamedTuple

from tidegate._internal.clock import monotonic
from tidegate.gateway.wire.frames import stream_cursor
from tidegate.queries.delivery.sync import encode_end, encode_pending
from tidegate.queries.evaluation.outcomes import DIGEST_CHARS, FAILED

if TYPE_CHECKING:
    from tidegate.gateway.brokers.base import Head
    from tidegate.queries.declaration import BoundQuery
    from tidegate.queries.delivery.sync import SyncRequest
    from tidegate.queries.evaluation.outcomes import Outcome
    from tidegate.queries.evaluation.results import SharedResult


_EXTENDED: Final = re.compile(r"([^.]+\.[^.]+)\.([0-9a-z]{0,24})\.([0-9]{1,15})")
_UNKNOWN: Final = "0"
"""The digest that a client sends if its last response had none, as a stream or a cut poll."""


class Held(NamedTuple):
    """What a client holds: a result's digest, or an empty one, a Unix time and a binding's hash."""

    digest: str
    since_ms: int
    binding: str = ""


def split_cursor(given: str | None) -> tuple[str | None, Held | None]:
    """Separate the gateway's cursor from what `QueryPoll` has added."""
    found = _EXTENDED.fullmatch(given or "")
    if found is None:
        return given, None
    hashes = found[2]
    return found[1], Held(hashes[:DIGEST_CHARS], int(found[3]), hashes[DIGEST_CHARS:])


def _hash_binding(query: BoundQuery) -> str:
    """A ``wrapper_id`` can differ between processes, which costs at most an evaluation."""
    identity = repr((query.declared_as, query.arguments, query.wrapper_id))
    return hashlib.blake2b(identity.encode(errors="replace"), digest_size=3).hexdigest()


class QueryPoll:
    """One poll of a result.

    Args:
        shared: the result.
        held: what the client has.
        polled_ms: the Unix time before the poll read the heads.
        takes_differences: the client can apply edits.
        sync: the client wants no outcome but that of a new evaluation.
    """

    def __init__(
        self,
        shared: SharedResult,
        held: Held | None,
        polled_ms: int,
        *,
        takes_differences: bool,
        sync: SyncRequest | None,
    ) -> None:
        self._shared = shared
        self._polled_ms = polled_ms
        held = held or Held("", polled_ms)
        # A time in the future comes from another server's clock.
        self._held = held._replace(since_ms=min(held.since_ms, polled_ms + 1))
        self._binding = _hash_binding(shared.query)
        self._takes_differences = takes_differences
        self._sync = sync
        self._is_current = False  # the result covers the heads or the sync; set by `catch_up`
        if takes_differences:
            shared.keeps_edits = True

    async def catch_up(self, heads: dict[str, Head], seconds: float) -> None:
        """Start the evaluation that the client needs, and wait briefly for it."""
        shared = self._shared
        deadline = monotonic() + seconds
        shared.note_heads(heads)
        if self._sync is not None:
            needed = shared.require_evaluation(self._sync.since_ms)
            self._is_current = await shared.wait_until_seen(needed, seconds)
            return
        if not self._held.digest:
            shared.hurry()
        self._is_current = await shared.wait_until_seen(shared.changes, seconds)
        if self._is_current and self._needs_evaluation():
            shared.refresh()
            await shared.wait_until_seen(shared.changes, deadline - monotonic())

    def add_frames(self, events: bytes, cursor: str) -> bytes:
        """Return all frames of the poll. ``cursor`` is the one after its ``events``."""
        outcome = self._shared.outcome
        if self._sync is None:
            return events + self._encode(outcome, cursor)
        # A time in the future comes from another server's clock.
        pending = encode_pending(min(self._sync.since_ms or self._polled_ms, self._polled_ms))
        if outcome is None or not self._is_current:
            return pending + events + self._encode(None, cursor)
        end = encode_end(outcome, self._polled_ms)
        return pending + events + self._encode(outcome, cursor) + end

    def _encode(self, outcome: Outcome | None, cursor: str) -> bytes:
        """Return the frame with the poll's last id, and with the outcome if the client needs it."""
        shared = self._shared
        held = self._held
        frame = stream_cursor(self._polled_ms).sse
        if outcome is None:
            pass
        elif outcome.failed:
            if held.digest != FAILED:
                frame = outcome.sse
            held = Held(FAILED, held.since_ms)
        elif outcome.digest == held.digest:
            held = Held(held.digest, max(held.since_ms, shared.finished_ms), self._binding)
        elif self._sync is not None or self._is_newer():
            frame = outcome.encode_from(held.digest) if self._takes_differences else outcome.sse
            held = Held(outcome.digest, shared.finished_ms, self._binding)
        last_id = f"id: {cursor}.{held.digest}{held.binding}.{held.since_ms}\n\n"
        return frame.removesuffix(b"\n") + last_id.encode()

    def _is_newer(self) -> bool:
        """A slow query on busy channels is never current, but still moves the client forward."""
        shared = self._shared
        held = self._held
        if not held.digest and self._is_current:
            return True
        lacks_digest = held.digest in (FAILED, _UNKNOWN)
        if lacks_digest and shared.finished_ms == held.since_ms:
            return True  # the client's time is that of this very evaluation
        return shared.started_ms >= min(held.since_ms, self._polled_ms)

    def _needs_evaluation(self) -> bool:
        """Return whether the client may lack something, though its result is no older than ours."""
        outcome = self._shared.outcome
        held = self._held
        if outcome is None or outcome.failed or outcome.digest == held.digest or self._is_newer():
            return False
        if held.binding != self._binding:  # also if the client has no result's digest
            return True
        # Without this limit, two processes whose results always differ would never stop.
        return self._shared.may_have_missed(held.since_ms)
