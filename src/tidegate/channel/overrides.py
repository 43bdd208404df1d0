"""Keeps the events of threads in order when a subclass overrides `publish` or `close`.

Both methods first publish the events that threads have handed over. Those events pass through the
subclass's `publish`, which may take a lock or number them. Inside ``super().publish()`` or
``super().close()``, that would deadlock or reorder them. Each instance of such a subclass therefore
gets a wrapper that publishes them before the override starts. The class itself is not changed.
"""

from __future__ import annotations

from functools import wraps
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable

    from tidegate.channel.handoff import Handoff


def wrap_override(
    channel: object, method: str, handoff: Handoff, catch_up: Callable[[], object]
) -> None:
    """Shadow a channel's method with an instance attribute that calls `catch_up` first."""

    @wraps(getattr(channel, method))
    def call_override(*args: Any, **kwargs: Any) -> Any:
        if not handoff.thread:  # otherwise this call publishes one of the threads' events
            catch_up()
        return getattr(type(channel), method)(channel, *args, **kwargs)

    setattr(channel, method, call_override)
