"""Refuses to stream a `Channel` from one of several workers, which each have their own copy."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from weakref import WeakSet

from tidegate._internal.server_processes import refuse_several_workers

if TYPE_CHECKING:
    from tidegate.channel import Channel


_allowed: Final[WeakSet[Channel]] = WeakSet()


def allow_streams(channel: Channel) -> None:
    """Exempt a channel from `check_workers`, whichever route serves it."""
    _allowed.add(channel)


def check_workers(channel: Channel) -> None:
    """Raise `ConfigError` if the server runs several workers. Any thread may call this."""
    if channel not in _allowed:
        refuse_several_workers(
            "a Channel",
            "Run one worker, or use a Gateway with a shared broker. If each worker feeds its own "
            "clients, pass per_process=True to EventStream, or to Sessions for a session.",
        )
        allow_streams(channel)  # counting the workers is too slow for every stream
