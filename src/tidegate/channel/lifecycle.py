"""The internal interface through which sessions and drains end a channel and its streams.

Code outside this package uses these functions, and no private member of `Channel`. Call them in
the channel's event loop, unless a docstring allows more. They are not methods, because those would
be public.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tidegate.channel.diagnostics import get_task_name

if TYPE_CHECKING:
    from collections.abc import Callable

    from tidegate.channel.channel import Channel


def catch_up(channel: Channel) -> None:
    """Publish the events that threads have handed over, unless the channel is publishing."""
    channel._catch_up()


def call_on_close(channel: Channel, callback: Callable[[], None] | None) -> None:
    """Set the function that the first `close` calls. It must not raise or use the channel."""
    channel._on_close = callback


def call_on_drop(channel: Channel, callback: Callable[[], None]) -> None:
    """Set the function that the first publish after the close calls, in its own thread."""
    channel._on_drop = callback


def close_with(channel: Channel, event_type: str, data: Any, *, keep_history: bool) -> None:
    """Close a channel after a final event, whose type may be reserved."""
    if not channel._closing:
        channel._final_event = event_type, data
    channel.close(keep_history=keep_history)


def get_serial(channel: Channel) -> int:
    """Return a number that is higher for a newer channel. Any thread may ask."""
    return channel._diagnostics.serial


def is_from_other_task(channel: Channel) -> bool:
    """Return whether a task has created a channel, and is not the running one."""
    return channel._diagnostics.creator not in (None, get_task_name())


def has_ended(channel: Channel) -> bool:
    """Return whether a closed channel has published its last event. Any thread may ask."""
    return channel._closed


def has_history(channel: Channel) -> bool:
    """Return whether a closed channel has events to replay. Any thread may ask."""
    return channel._replays_when_closed and channel.first_event_id <= channel.last_event_id


def has_late_readers(channel: Channel) -> bool:
    """Return whether a closed channel has an HTTP stream or a subscriber with unread frames."""
    # A copy, because garbage collection can remove a subscriber.
    return any(reader.has_socket or len(reader.backlog) for reader in channel._late_readers.copy())


def has_unsent_frames(channel: Channel) -> bool:
    """Return whether an HTTP stream of an open channel has queued frames."""
    return any(reader.has_socket and len(reader.backlog) for reader in channel._subscribers.copy())
