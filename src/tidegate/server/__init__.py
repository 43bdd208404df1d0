"""The standalone server behind ``tidegate serve``: settings, application and process."""

from __future__ import annotations

from tidegate._internal.extras import needs_extra

with needs_extra("server"):
    import starlette as _starlette
    import uvicorn as _uvicorn

    # isort: split
    import httptools as _httptools
    import prometheus_client as _prometheus_client

from tidegate.server.app import create_app
from tidegate.server.run import serve
from tidegate.server.settings import ServerSettings

__all__ = ["ServerSettings", "create_app", "serve"]

del _starlette, _uvicorn, _httptools, _prometheus_client
