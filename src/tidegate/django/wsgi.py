"""Django's WSGI application, with the code of live updates already imported."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from django.core import wsgi
from django.db import connections

from tidegate.django.databases import list_aliases
from tidegate.django.preloading import import_writer

__all__ = ["get_wsgi_application"]


def get_wsgi_application() -> Any:
    """Return Django's WSGI application, after importing the code of live updates.

    Workers that are forked later share those imports. No thread or connection is started.

    Do not use this function without preloading. It then saves no memory, and enlarges the workers
    that never stream.
    """
    application = wsgi.get_wsgi_application()
    import_writer()
    import_module("tidegate.django.streaming")
    import_module("tidegate.django.service")
    if any(connections[alias].vendor == "postgresql" for alias in list_aliases()):
        import_module("tidegate.gateway.brokers.postgres")
        import_module("tidegate.events.outbox.relay.postgres")
    return application
