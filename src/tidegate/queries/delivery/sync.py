"""The server's half of ``follower.sync()``, whose other half is js/src/client/sync.ts. No I/O.

The client replaces its stream or poll with a request that asks for a new evaluation. So the route
authorizes it, any process can serve it, and no second connection can bring an older result.

The response starts with a ``query_sync`` frame that is "pending". Another follows the
evaluation's outcome. If a poll ends before that, the next poll repeats the first frame's ``since``.
Otherwise a slow query would always be one evaluation behind.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

from tidegate.gateway.wire.frames import ControlFrame

if TYPE_CHECKING:
    from tidegate.queries.evaluation.outcomes import Outcome

_MEDIA_TYPE: Final = re.compile(r"application/vnd\.tidegate\.sync(?:; ?since=([0-9]{1,15}))?")


class SyncRequest(NamedTuple):
    """Asks for an evaluation that starts at the Unix time ``since_ms``, or without one, later."""

    since_ms: int | None


def read_sync_request(accept: str) -> SyncRequest | None:
    """Look in an ``Accept`` header, which needs no CORS preflight and leaves the URL alone."""
    found = _MEDIA_TYPE.search(accept)
    if found is None:
        return None
    return SyncRequest(int(found[1]) if found[1] else None)


def encode_pending(since_ms: int) -> bytes:
    """Return the response's first frame."""
    return ControlFrame("query_sync", {"status": "pending", "since": since_ms}, since_ms).sse


def encode_end(outcome: Outcome, now_ms: int) -> bytes:
    """Return the frame that follows the outcome of the requested evaluation."""
    status = "failed" if outcome.failed else "done"
    return ControlFrame("query_sync", {"status": status}, now_ms).sse
