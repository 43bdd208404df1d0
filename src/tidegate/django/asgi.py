"""Django's ASGI application, with streams that hold no thread."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from django.core import asgi

from tidegate.django.runtime import get_runtime
from tidegate.integrations.django import StreamMiddleware

# isort: split
from starlette.applications import Starlette

if TYPE_CHECKING:
    from starlette.types import ASGIApp

__all__ = ["get_asgi_application"]


def get_asgi_application() -> ASGIApp:
    """Like Django's function. The result also runs the relay during the server's lifespan."""
    lifespan = Starlette(
        lifespan=lambda _: get_runtime(asyncio.get_running_loop()).service.lifespan()
    )
    return StreamMiddleware(asgi.get_asgi_application(), lifespan)
