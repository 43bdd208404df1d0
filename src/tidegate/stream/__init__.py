"""SSE responses (`EventStream`) and their graceful shutdown (`Drain`).

Requires the ``server`` extra (Starlette). `DetachProtocol` also requires uvicorn.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tidegate._internal.extras import needs_extra

with needs_extra("server"):
    import starlette as _starlette

from tidegate.stream.drain import STATE_KEY, Drain
from tidegate.stream.event_stream import EXPOSED_HEADERS, EventStream
from tidegate.stream.opening import StreamSource, WireSource
from tidegate.stream.responses import refuse

if TYPE_CHECKING:
    from tidegate.stream._uvicorn.protocol import DetachProtocol

__all__ = [
    "EXPOSED_HEADERS",
    "STATE_KEY",
    "DetachProtocol",
    "Drain",
    "EventStream",
    "StreamSource",
    "WireSource",
    "refuse",
]

del _starlette


def __getattr__(name: str) -> Any:
    # Imported lazily: streams work under any ASGI server, even without uvicorn installed.
    if name == "DetachProtocol":
        with needs_extra("server", "uvicorn with httptools"):
            from tidegate.stream._uvicorn.protocol import DetachProtocol  # noqa: PLC0415
        return DetachProtocol
    if name == "GunicornWorker":  # not in __all__, so that `import *` works without gunicorn
        with needs_extra("gunicorn", "uvicorn-worker"):
            from tidegate.stream.gunicorn import GunicornWorker  # noqa: PLC0415
        return GunicornWorker
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
