"""Runs: background generators that any node can read and stop. Requires the ``runs`` extra.

`Runs` and `Run` (``runs.py``) are the API. A producer writes a run's events to the broker, where a
reader on any node finds them.

====================  ================================================================
Module                Part
====================  ================================================================
``claims.py``         Decides whether a start creates a run, and which run it stops
``sources.py``        Adapts the application's iterable to an async iterator
``producer.py``       Drives that iterator, and writes its events
``verification.py``   Reads a finished run back, before it reports success
``backpressure.py``   Limits the writes and reads that all producers queue together
``urgent_joins.py``   Limits the readers that skip the queue of joins
``log.py``            The format of runs in the broker
``reader.py``         Reads one run, and detects missing events or a dead producer
``streams.py``        Sends one run to a client as SSE
``body.py``           Sends one run's items unchanged, in the application's own format
``follower.py``       Follows a key from one run to the next
``follow_stream.py``  Sends those successive runs to a client as SSE
``sync.py``           The blocking methods of `Runs` and `Run`
``blocking.py``       Carries a synchronous view's call to the gateway's event loop
``tenants.py``        Keeps a run in its caller's schema under django-tenants
``shutdown.py``       Ends a node's runs by one deadline
====================  ================================================================
"""

# ruff: noqa: E402 - `import_module` comes first, because an import statement may be lazy
from importlib import import_module

import_module("tidegate.stream")  # raises MissingExtra without Starlette

from tidegate.errors import RunFailed
from tidegate.runs.blocking import SyncOnEnd
from tidegate.runs.claims import User
from tidegate.runs.producer import Merge, OnEnd
from tidegate.runs.runs import HasScope, Run, Runs
from tidegate.runs.sources import Source
from tidegate.runs.streams import RunProtocol
from tidegate.runs.sync import SyncRun, SyncRuns

__all__ = [
    "HasScope",
    "Merge",
    "OnEnd",
    "Run",
    "RunFailed",
    "RunProtocol",
    "Runs",
    "Source",
    "SyncOnEnd",
    "SyncRun",
    "SyncRuns",
    "User",
]
