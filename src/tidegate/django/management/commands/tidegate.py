"""``manage.py tidegate``: serves the streams of a project that runs under WSGI."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.core.management.base import BaseCommand

from tidegate.django.asgi import get_asgi_application
from tidegate.stream import DetachProtocol
from tidegate.stream.descriptors import raise_limit

# isort: split
import uvicorn

if TYPE_CHECKING:
    from argparse import ArgumentParser


class Command(BaseCommand):  # type: ignore[misc]
    """Runs the project under uvicorn, so that its own middleware authenticates each stream."""

    help = "Runs the relay and serves live streams. Proxy the path of tidegate.django.urls to it."
    requires_migrations_checks = True

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the address."""
        parser.add_argument("--host", default="127.0.0.1", help="default: %(default)s")
        parser.add_argument("--port", default=8765, type=int, help="default: %(default)s")

    def handle(self, host: str, port: int, **_: Any) -> None:
        """Serve until SIGTERM or SIGINT."""
        raise_limit()
        uvicorn.run(
            get_asgi_application(),
            host=host,
            port=port,
            http=DetachProtocol,
            ws="none",
            lifespan="on",
            workers=1,  # uvicorn would read the WSGI server's WEB_CONCURRENCY
            access_log=False,
            timeout_graceful_shutdown=5,
        )
