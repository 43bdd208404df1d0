"""Lets an application's tests see what it published."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from collections.abc import Iterator

    from tidegate.capture.frames import LiveEvent
    from tidegate.events.transports.base import Frame


# Not a context variable, because a test client runs the application in another thread.
_captures: Final[dict[object, list[LiveEvent]]] = {}


@contextmanager
def capture_published() -> Iterator[list[LiveEvent]]:
    """Collect the live events that this process commits in the block, in any thread.

    It needs no running application, and works on any test database. The data is decoded JSON, as a
    client receives it::

        with capture_published() as events:
            client.post("/items", json={"title": "Milk"})
        assert events == [("user:7", "item.created", {"id": 1})]
    """
    key = object()
    _captures[key] = []
    try:
        yield _captures[key]
    finally:
        del _captures[key]


def is_capturing() -> bool:
    """Return whether a `capture_published` block is open."""
    return bool(_captures)


def record(event: LiveEvent, frame: Frame) -> None:
    """Pass a committed event to the open `capture_published` blocks."""
    for events in list(_captures.values()):
        events.append(event._replace(data=msgspec.json.decode(frame.body)))
