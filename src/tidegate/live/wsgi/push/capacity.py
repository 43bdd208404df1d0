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
        needs_push: whether the application has presence or a namespace without history. Polls
            serve neither, so a default limit would hide open tabs or drop their events.
    """

    def __init__(self, max_streams: MaxStreams, *, needs_push: bool) -> None:
        self._is_default_lifted = max_streams == "auto" and needs_push
        self._limit: int | None
        if max_streams != "auto":
            self._limit = max_streams
        elif needs_push:
            self._limit = None
        else:
            self._limit = DEFAULT_MAX_STREAMS
        self._streams = 0
        self._has_warned = False

    def acquire(self) -> bool:
        """Count a stream until `release`, or return ``False`` if its client has to poll."""
        is_full = self._limit is not None and self._streams >= self._limit
        if not self._has_warned and (is_full or self._is_default_lifted):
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
        if self._is_default_lifted:
            _LOG.warning(
                "Streams are not limited, because clients that poll would be missing from "
                "presence, and would miss the events of a namespace with history_size=0. %s",
                _ADVICE,
            )
        else:
            _LOG.warning(
                "This process pushes to its limit of %d streams, so further clients poll. %s",
                self._limit,
                _ADVICE,
            )
