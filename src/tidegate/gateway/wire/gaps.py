"""Gap marks: stored events that stand in for lost ones.

A mark has the reserved type ``state_resync_required``, so every broker stores it and no publisher
can forge it. Nodes send it as that control frame.
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Final

import msgspec

from tidegate.channel.names import STATE_RESYNC_REQUIRED
from tidegate.gateway.brokers.base import HistoryPolicy, PublishRequest

if TYPE_CHECKING:
    from tidegate.gateway.brokers.base import Broker, Snapshot
    from tidegate.gateway.namespaces import Namespaces


GAP: Final = STATE_RESYNC_REQUIRED
_MAX_PAGES: Final = 16


def encode_gap(channel: str, key: str, namespaces: Namespaces, now_ms: int) -> PublishRequest:
    """Build a mark, also for an unknown namespace, which other nodes may serve."""
    data = {"channel": channel, "reason": "event_lost"}
    return PublishRequest(
        channel=channel,
        type=GAP,
        payload=msgspec.json.encode({"data": data, "_meta": {"serverTimestamp": now_ms}}),
        idempotency_key=f"gap:{sha256(key.encode()).hexdigest()[:32]}" if key else None,
        policy=HistoryPolicy() if namespaces.unknown([channel]) else namespaces.policy_of(channel),
    )


async def precedes_gap(broker: Broker, channel: str, snapshot: Snapshot) -> bool:
    """Return whether a client that resumes from a snapshot would soon have to resync again."""
    after = snapshot.position
    for _ in range(_MAX_PAGES):
        page = await broker.history(channel, after=after or None)
        if page.epoch == snapshot.epoch and any(event.type == GAP for event in page.publications):
            return True
        if page.complete or not page.publications:
            break
        after = page.publications[-1].position
    return False
