"""The standalone server behind ``tidegate serve``: settings, application and process.

``run.py`` binds the port and serves the application of ``app.py``. A request passes ``guard.py``,
and then reaches a route of the gateway, of the sessions or of this package.

======================  ====================================================================
Module                  Part
======================  ====================================================================
``settings.py``         `ServerSettings` and their validation
``tls.py``              Validates the TLS options before the port is bound
``supervisor.py``       Starts, replaces and stops the processes of ``--workers``
``logs.py``             Log formats, and limits on repeated messages
``guard.py``            Checks a request's Host, Origin and token
``hosts.py``            Parses and compares Host and Origin headers
``fast_path.py``        Serves streams and publishes directly, past uvicorn and the router
``publish_batches.py``  Stores concurrent single publishes with one call to the broker
``pages.py``            The index and login pages
``dashboard.py``        The dashboard's routes, and its stream of statistics
``health_report.py``    The cluster's faults, for ``/v1/health`` and the dashboard
``worker_metrics.py``   ``/metrics`` for all workers
``events.py``           The server's event bus: its relay and presence events
``event_routes.py``     Admin routes for health, dead letters and the outbox
======================  ====================================================================
"""

from __future__ import annotations

from importlib import import_module

from tidegate._internal.extras import needs_extra

with needs_extra("server"):
    import_module("starlette")
    import_module("uvicorn")
    import_module("httptools")
    import_module("prometheus_client")

from tidegate.server.app import create_app
from tidegate.server.run import serve
from tidegate.server.settings import ServerSettings

__all__ = ["ServerSettings", "create_app", "serve"]
