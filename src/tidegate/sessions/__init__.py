"""Named channels over HTTP, and runs that outlive the request that started them.

`Sessions` (``app.py``) adds the routes to the registry. Each session owns a `Channel`, which it
uses through its public methods and ``channel/lifecycle.py``.

===================  ========================================================================
Module               Part
===================  ========================================================================
``registry.py``      Creates, finds, replaces and expires sessions
``session.py``       One session: its channel, runs, snapshot and idle time
``run.py``           The task that publishes a generator's items, or awaits a task's work
``lost_writes.py``   Fails work whose writes the close of a request's database session discarded
``routes.py``        The HTTP API and an own route's stream. ``payloads.py`` validates input
``permissions.py``   What a grant allows on the routes
``shutdown.py``      Lets runs, and the streams of an application's own routes, finish
===================  ========================================================================
"""

from __future__ import annotations

from importlib import import_module

from tidegate._internal.extras import needs_extra

with needs_extra("server"):
    import_module("starlette")

from tidegate.sessions.app import Sessions
from tidegate.sessions.registry import SessionDiagnosticCallback, SnapshotProvider
from tidegate.sessions.routes import Authorize, StreamArguments
from tidegate.sessions.run import Run
from tidegate.sessions.session import Loaded, Session, Snapshot

__all__ = [
    "Authorize",
    "Loaded",
    "Run",
    "Session",
    "SessionDiagnosticCallback",
    "Sessions",
    "Snapshot",
    "SnapshotProvider",
    "StreamArguments",
]
