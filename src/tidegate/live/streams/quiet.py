"""Tells a new page how long its channels have had no event, so that it can skip its first refresh.

Events are stored after their commit. So a view has seen the data of every event that was stored
before its request started, and the stream delivers every event after its own start. The page is
current if none was stored in between. js/src/blocks/visit.ts makes that comparison.
"""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

    from tidegate.gateway.brokers.base import Head
    from tidegate.gateway.node.node import Node

_TIMEOUT: Final = 0.5
_MAX_SECONDS: Final = 3600.0
"""A broker may forget the head of a channel that has been unused for a day."""


def asks_for_quiet(query: str) -> bool:
    """Return whether a request's query string asks for `build_quiet_header`."""
    return "tidegate_quiet=1" in query


async def build_quiet_header(node: Node, heads: Mapping[str, Head]) -> dict[str, str]:
    """Return ``Tidegate-Quiet: NOW DURATION`` in milliseconds, or nothing if the broker is slow.

    Args:
        node: a running node.
        heads: the positions at which the stream starts, or later ones that it will deliver.
    """
    try:
        async with asyncio.timeout(_TIMEOUT):
            seconds = min(await node.measure_quiet(heads), _MAX_SECONDS)
    except TimeoutError:
        return {}
    return {"tidegate-quiet": f"{time.time() * 1000:.0f} {seconds * 1000:.0f}"}
