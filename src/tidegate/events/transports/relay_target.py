"""What the outbox relay needs from a transport to keep order and to repair its losses."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

import msgspec

from tidegate.checkpoints import CheckpointStore
from tidegate.events.transports.base import Frame  # noqa: TC001 - msgspec reads the annotations

if TYPE_CHECKING:
    from tidegate._internal.activity import Activity


class Entry(msgspec.Struct, frozen=True, gc=False):
    """An event for one channel or for its event stream, or a gap in a channel.

    Attributes:
        frame: ``None`` for a gap, which makes the channel's clients resync.
        gap_id: the gap's idempotency key.
        restore: identifies the database's last restore, or is 0. It changes an event's idempotency
            key, because the restored database may reuse the ids of the events that it has lost.
    """

    frame: Frame | None
    channel: str = ""
    gap_id: str = ""
    restore: int = 0


class RelayTarget(CheckpointStore[Entry, BaseException | None]):
    """A transport that one relay at a time appends to. Errors mean what they do in ``publish``."""

    has_channels: ClassVar[bool] = False
    """Whether it takes one entry per channel, and gaps."""

    takes_large_batches: bool = False
    """Whether `append` splits a batch to fit its own limits, so that batches may grow."""

    @property
    def cursor_lifetime(self) -> float:
        """The age in seconds beyond which a restored backup accepts no client's cursor."""
        return 0.0

    @property
    def direct_store(self) -> object:
        """The store in this process that `append` writes to, if any."""
        return None

    @property
    def gateway_activity(self) -> Activity | None:
        """That of the gateway in this process that `append` writes to, if any."""
        return None

    @property
    def has_shared_broker(self) -> bool:
        """Whether the clients also get the events that other processes append."""
        return True

    async def identify(self) -> str:
        """Return an id that all processes with the same destination get; empty if unknown."""
        return ""

    def stand_by(self, reason: str | None) -> None:
        """Refuse clients because the outbox is relayed to another destination; ``None`` ends it."""
