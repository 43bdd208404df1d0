"""Opens the pickles of 0.5.0 and earlier, as in a task queue, which name this module."""

from tidegate.events.model.envelope import Envelope

__all__ = ["Envelope"]
