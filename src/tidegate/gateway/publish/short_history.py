"""Warns about reauthorizations that a channel's history is too short to keep.

`Live` and the Django app search the history for an event that came during a request's login; see
`tidegate.live.streams.source`. If a channel keeps one event, the next event hides it.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from tidegate.gateway.names import namespace_of
from tidegate.gateway.publish.reauthorization import reauthorizes

if TYPE_CHECKING:
    from collections.abc import Iterable

    from tidegate.gateway.brokers.base import PublishRequest

_LOG: Final = logging.getLogger("tidegate.live")


class ShortHistories:
    """Warns once per namespace."""

    def __init__(self) -> None:
        self._reported: set[str] = set()  # only a configured namespace can have a short history

    def check(self, requests: Iterable[PublishRequest]) -> None:
        """Warn if a reauthorizing event goes to a channel that keeps at most one event."""
        for request in requests:
            if request.policy.size <= 1 and reauthorizes(request):
                self.report(request.channel)

    def report(self, channel: str) -> None:
        """Warn that this has happened in a channel, unless its namespace has had the warning."""
        namespace = namespace_of(channel)
        if namespace in self._reported:
            return
        self._reported.add(namespace)
        _LOG.warning(
            "An event with reauthorize=True went to the namespace %s, which keeps at most one "
            "event per channel. A user who is removed while their stream is being authorized can "
            "then keep that stream. Publish such events to a channel of the stream whose namespace "
            'has recovery="all" and the default history_size. Logged only once.',
            namespace,
        )
