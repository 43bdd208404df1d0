"""Chunked and identity transfer encoding of SSE frames. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable


LAST_CHUNK: Final = b"0\r\n\r\n"
"""Terminates a chunked body. An aborted body lacks it."""


def framed(frame: bytes, *, chunked: bool) -> bytes:
    """Encode an SSE frame as one chunk, or leave it unchanged for HTTP/1.0."""
    return b"%x\r\n%b\r\n" % (len(frame), frame) if chunked else frame


def framed_batch(pieces: Iterable[tuple[bytes, object]], *, chunked: bool) -> list[bytes]:
    """Apply `framed` to each frame of a `WireFeed.frames` batch."""
    return [b"%x\r\n%b\r\n" % (len(frame), frame) if chunked else frame for frame, _ in pieces]


def framed_each(frames: bytes, *, chunked: bool) -> bytes:
    """Apply `framed` to each of several concatenated SSE frames."""
    if not chunked:
        return frames
    return b"".join(
        [framed(frame + b"\n\n", chunked=True) for frame in frames.split(b"\n\n") if frame]
    )


def unsent_from(sizes: Iterable[int], sent: int) -> tuple[int, int]:
    """Locate where a partial write of `sent` bytes stopped within pieces of the given sizes.

    Returns:
        The index of the first entirely unsent piece, and the unsent bytes of the piece before it.
    """
    end = 0
    for index, size in enumerate(sizes):
        if sent <= end:
            return index, 0
        end += size
        if sent < end:
            return index + 1, end - sent
    raise ValueError(f"not a partial write: {sent} bytes cover all pieces")
