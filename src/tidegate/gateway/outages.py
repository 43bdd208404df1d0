"""Decides what a client may learn about an outage.

A broker's error names its server or file, and often its user. That helps an operator, but a client
that may only read must not see it.
"""

from __future__ import annotations

import logging
from typing import Final

from tidegate._internal.throttle import Throttle
from tidegate.errors import BrokerUnavailable

_log = logging.getLogger("tidegate.gateway")

BROKER_UNAVAILABLE: Final = "the broker is unavailable; see the server's log"

_LOG_SECONDS: Final = 10.0


class NodeUnavailable(BrokerUnavailable):
    """A reason of the node's own. Its text is fixed, so clients may read it."""


class OutageMask:
    """Replaces a broker's errors with a fixed sentence, and logs them at most every 10 s."""

    def __init__(self) -> None:
        self._throttle = Throttle(_LOG_SECONDS)

    def describe(self, error: Exception | str) -> str:
        """Return the text for a client."""
        if isinstance(error, NodeUnavailable):
            return str(error)
        if self._throttle.allow():
            _log.warning("a request failed because of the broker: %s", error)
        return BROKER_UNAVAILABLE
