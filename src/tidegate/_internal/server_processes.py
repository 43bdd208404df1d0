"""Detects that a server runs this application, and in several worker processes."""

from __future__ import annotations

import os
import re
import sys
import threading
import traceback
from importlib.util import find_spec
from typing import TYPE_CHECKING, Final, NamedTuple

from tidegate._internal.private_names import warn_about_private_name
from tidegate.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Mapping
    from types import FrameType


class _WorkerCount(NamedTuple):
    """Where a server keeps its number of workers."""

    module: str  # starts a worker, so it has a frame on that worker's stack
    variable: str  # in that frame
    attribute: str


_SERVERS: Final = {
    "uvicorn": _WorkerCount("uvicorn._subprocess", "config", "workers"),
    "gunicorn": _WorkerCount("gunicorn.arbiter", "self", "num_workers"),
    "hypercorn": _WorkerCount("hypercorn.asyncio.run", "config", "workers"),
}
_FLAG: Final = re.compile(r" --workers[ =]([0-9]+)")


def is_from_server(environ: Mapping[str, object]) -> bool:
    """Tell a WSGI server's request from one that a task or a test client has built."""
    return "SERVER_SOFTWARE" in environ or "uwsgi.version" in environ


def refuse_several_workers(subject: str, remedy: str) -> None:
    """Raise `ConfigError` if this process is one of several workers, which lack ``subject``."""
    workers = _count_workers()
    if workers > 1:
        raise ConfigError(
            f"The server runs {workers} workers, but {subject} is local to one process, so clients "
            f"would miss the events of the other workers. {remedy}"
        )


def _count_workers() -> int:
    if count := getattr(sys.modules.get("uwsgi"), "numproc", 0):  # only uWSGI creates that module
        return int(count)
    # ASGI does not expose the count. The server's own settings are the only source that also
    # covers gunicorn.conf.py and uvicorn.run(workers=...). They are on the main thread's stack.
    top = sys._current_frames().get(threading.main_thread().ident or 0)  # noqa: SLF001 - documented
    frames = [frame for frame, _ in traceback.walk_stack(top)]
    for server in _SERVERS:
        count = _read_worker_count(server, frames)
        if count is not None:
            return count
    return _count_granian_workers(frames)


def _count_granian_workers(frames: list[FrameType]) -> int:
    """A worker has only its own number, which counts from 1, and the server's command line."""
    for frame in frames:
        if _name_module(frame).startswith("granian.server."):
            number = frame.f_locals.get("worker_id")
            if isinstance(number, int):
                flag = _FLAG.search(" ".join(sys.argv))
                text = flag[1] if flag else os.environ.get("GRANIAN_WORKERS", "")
                return int(text) if text.isdecimal() else number
    return 1


def _name_module(frame: FrameType) -> str:
    return frame.f_globals.get("__name__") or ""


def _read_worker_count(server: str, frames: list[FrameType]) -> int | None:
    """Return the setting of a server that has started this process as a worker."""
    place = _SERVERS[server]
    modules: set[str] = set()  # those with a frame on the stack
    for frame in frames:
        module = _name_module(frame)
        modules.add(module)
        if module == place.module:
            settings = frame.f_locals.get(place.variable)
            count = getattr(settings, place.attribute, None)
            if isinstance(count, int):
                # uvicorn's reloader ignores the count, which WEB_CONCURRENCY may have set.
                return 1 if getattr(settings, "should_reload", False) else count
    # A server that runs in a single process has no frame of that module, but the module exists.
    is_running = any(module.startswith(f"{server}.") for module in modules)
    if place.module in modules or (is_running and not _exists(place.module)):
        warn_about_private_name(
            server,
            f"{place.variable}.{place.attribute} in {place.module}",
            "Tidegate may not notice that several workers lack a shared broker",
        )
    return None


def _exists(module: str) -> bool:
    try:
        return module in sys.modules or find_spec(module) is not None
    except ImportError:  # its package is gone too
        return False
