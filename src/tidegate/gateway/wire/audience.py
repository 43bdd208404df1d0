"""Tells clients roughly how many others follow a channel, so that they spread their loads.

The size is in an SSE comment, ``: audience SIZE CHANNEL``, which other clients ignore. Each process
counts only its own clients, because more processes can also serve more loads.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from tidegate.gateway.wire.frames import ControlFrame

if TYPE_CHECKING:
    from collections.abc import Iterable


_SMALL: Final = 24
_SHRUNK: Final = 0.4
"""Below a half, so that a count that wavers around a power of two is announced only once."""


def round_audience(clients: int, announced: int = 0) -> int:
    """Return the size to announce: the next power of two, or 0 for a small audience."""
    if _SHRUNK * announced < clients <= announced:
        return announced
    return 0 if clients <= _SMALL else 1 << (clients - 1).bit_length()


def encode_audiences(sizes: Iterable[tuple[str, int]]) -> bytes:
    """Return a comment line for each channel and size."""
    return "".join([f": audience {size} {channel}\n" for channel, size in sizes]).encode()


class AudienceFrame(ControlFrame):
    """A change of size during a stream. In-process subscribers do not receive it."""

    __slots__ = ()

    def __init__(self, channel: str, size: int) -> None:
        super().__init__("", {}, 0)
        self.sse = encode_audiences([(channel, size)]) + b"\n"
