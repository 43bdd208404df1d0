"""Opens the pickles of 0.5.0 and earlier, as in a task queue, which name this module."""

from tidegate.events.model.declaration import RawEvent

__all__ = ["RawEvent"]
