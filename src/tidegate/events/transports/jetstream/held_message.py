"""A worker's record of one delivery."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from tidegate.events.model.envelope import Envelope


class HeldMessage(msgspec.Struct):
    """An unacknowledged message that this worker holds.

    Attributes:
        id: its sequence and timestamp, which stay unique if the stream is re-created.
        seq: 0 once the stream has lost it.
        after: this worker received every message between that sequence and this one.
        data: ``None`` if it was dropped to save memory.
        generation: the stream's when it arrived.
        blocker: the predecessor that it was last found to wait for.
    """

    id: bytes
    seq: int
    after: int
    subject: str
    reply: str
    data: bytes | None
    redelivered: bool
    generation: int
    blocker: int = 0
    envelope: Envelope | None = None
