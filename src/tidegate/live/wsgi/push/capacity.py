"""Limits the streams of one process, so that open tabs cannot use up a proxy's connections.

A proxy holds a thread or two descriptors for each stream of every worker, and serves no page once
they run out. A process cannot see that limit, so its default is low, and further clients poll.
"""

from __future__ import annotations

import logging
from typing import Final

from tidegate.live.logs import enable_loggers
from tidegate.live.options import DEFAULT_MAX_STREAMS, MaxStreams

_LOG: Final = logging.getLogger("tidegate.live")

_ADVICE: Final = (
    "Set wsgi_max_streams (WSGI_MAX_STREAMS in Django), and keep the number of workers times that "
    "value below your proxy's limit. With their defaults, Apache stops serving pages at 150 "
    "streams, nginx at 383 per process, and uWSGI's HTTP router at 508."
)


class StreamCapacity:
    """Counts the open and opening streams. Only the service's loop changes it.

    Args:
        max_streams: the option ``wsgi_max_streams``.
        has_presence: whether the application tracks members. A client that polls is no member, so a
            default limit would hide open tabs from the application.
    """

    def __init__(self, max_streams: MaxStreams, *, has_presence: bool) -> None:
        self._is_unlimited_for_presence = max_streams == "auto" and has_presence
        self._limit: int | None
        if max_streams != "auto":
            self._limit = max_streams
        elif has_presence:
            self._limit = None
        else:
            self._limit = DEFAULT_MAX_STREAMS
        self._streams = 0
        self._has_warned = False

    def acquire(self) -> bool:
        """Count a stream until `release`, or return ``False`` if its client has to poll."""
        is_full = self._limit is not None and self._streams >= self._limit
        if not self._has_warned and (is_full or self._is_unlimited_for_presence):
            self._has_warned = True
            self._warn()
        if is_full:
            return False
        self._streams += 1
        return True

    def release(self) -> None:
        """Call it once for each successful `acquire`."""
        self._streams -= 1

    def _warn(self) -> None:
        enable_loggers()
        if self._is_unlimited_for_presence:
            _LOG.warning(
                "Streams are not limited, because clients that poll would be missing from "
                "presence. %s",
                _ADVICE,
            )
        else:
            _LOG.warning(
                "This process pushes to its limit of %d streams, so further clients poll. %s",
                self._limit,
                _ADVICE,
            )
