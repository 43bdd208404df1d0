"""Named channels over HTTP, and runs that outlive the request that started them."""

from __future__ import annotations

from tidegate._internal.extras import needs_extra

with needs_extra("server"):
    import starlette as _starlette

from tidegate.sessions.app import Sessions
from tidegate.sessions.registry import SnapshotProvider
from tidegate.sessions.run import Run
from tidegate.sessions.session import Loaded, Session, Snapshot

__all__ = ["Loaded", "Run", "Session", "Sessions", "Snapshot", "SnapshotProvider"]

del _starlette
