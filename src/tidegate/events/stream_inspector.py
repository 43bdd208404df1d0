"""What a bus says about the streams that its transports keep outside of this process."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable

    from tidegate.events.transports.base import StreamInfo, StreamTransport, Transport

__all__ = ["StreamInspector"]


class StreamInspector:
    """Reports stream lengths, consumer groups and lag for transports with ``streams()``."""

    __slots__ = ("_keepers",)

    def __init__(self, transports: Iterable[Transport]) -> None:
        self._keepers: list[StreamTransport] = [
            one  # type: ignore[misc]
            for one in transports
            if callable(getattr(one, "streams", None))
        ]

    @property
    def enabled(self) -> bool:
        """Whether a transport keeps streams."""
        return bool(self._keepers)

    async def streams(self) -> list[StreamInfo]:
        """List all streams with their consumer groups.

        Raises:
            Exception: a transport could not be queried. A failure that affects one stream is
                returned in its ``error`` instead.
        """
        return [info for one in self._keepers for info in await one.streams()]
