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

_TAG: Final = b"x-heartbeat"


def asks_for_burst_heartbeats(scope: Mapping[str, Any]) -> bool:
    """Look for a private language tag in the ``Content-Language`` header.

    That header needs no CORS preflight, and means nothing else in a request without a body. In
    contrast, a route may compare its ``Accept`` header, and validate or sign its URL's parameters.
    """
    return _TAG in (raw_header(scope, b"content-language") or b"")
