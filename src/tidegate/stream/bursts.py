"""The heartbeat that follows each burst of frames, for the clients that ask for it.

In some versions of WebKit, ``fetch`` holds back a chunk that closely follows another, until more
data arrives (WebKit's bug 322545). Any later byte releases the chunk. The JavaScript client
therefore asks for one heartbeat as soon as the stream is quiet again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from tidegate.stream.requests import raw_header

if TYPE_CHECKING:
    from collections.abc import Mapping

BURST_END_SECONDS: Final = 0.5
"""A burst has ended when nothing was written for this long."""

_MEDIA_TYPE: Final = b"text/x-heartbeat"
"""It is short, because an ``Accept`` header above 128 bytes needs a CORS preflight."""


def asks_for_burst_heartbeats(scope: Mapping[str, Any]) -> bool:
    """Look in the ``Accept`` header, because a route may validate or sign its URL's parameters."""
    return _MEDIA_TYPE in (raw_header(scope, b"accept") or b"")
