"""The parameters of a gateway stream."""

from __future__ import annotations

from collections.abc import Mapping  # noqa: TC003 - msgspec reads it

import msgspec


class StreamRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of a stream.

    Attributes:
        channels: validated, distinct names.
        cursor: the cursor to resume from, if any.
        tail: start channels that are not in the cursor with this many recent events.
        from_beginning: start those channels with the oldest retained event.
        tags: deliver only events that have all these tags.
        max_queued: the backlog limit in live events.
        max_queued_bytes: the backlog limit in bytes.
        denied: error codes of the requested channels that were denied.
        names: the application's name of each channel that is stored under another, for
            ``stream_open``. Other frames are shared between streams, and keep the stored name.
        raw: send events without their envelopes.
        replay_only: end the stream once it has caught up.
    """

    channels: tuple[str, ...]
    cursor: str | None = None
    tail: int | None = None
    from_beginning: bool = False
    tags: Mapping[str, str] | None = None
    max_queued: int = 256
    max_queued_bytes: int = 2 * 1024 * 1024
    denied: Mapping[str, str] | None = None
    names: Mapping[str, str] | None = None
    raw: bool = False
    replay_only: bool = False
