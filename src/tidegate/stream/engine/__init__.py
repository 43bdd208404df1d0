"""The socket engine, which writes to detached streams without a task per stream."""

from __future__ import annotations

from tidegate.stream.engine.connection import Connection
from tidegate.stream.engine.engine import Engine, EngineStatistics, engine_of_loop
from tidegate.stream.engine.pressure import MAX_BACKLOG_BYTES
from tidegate.stream.engine.shared_feed import SharedFeed

__all__ = [
    "MAX_BACKLOG_BYTES",
    "Connection",
    "Engine",
    "EngineStatistics",
    "SharedFeed",
    "engine_of_loop",
]
