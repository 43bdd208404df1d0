"""Detects that a server runs this application, and in several worker processes."""

from __future__ import annotations

import multiprocessing
import os
import re
import sys
import traceback
from importlib.util import find_spec
from typing import TYPE_CHECKING, Final, NamedTuple

from tidegate._internal.private_names import warn_about_private_name

if TYPE_CHECKING:
    from collections.abc import Mapping
    from logging import Logger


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


def warn_if_several_workers(logger: Logger, subject: str, fix: str) -> None:
    """Log that ``subject`` is process-local if several workers are detected. Call it at startup."""
    workers = _count_workers()
    if workers > 1:
        logger.warning(
            "The server runs %d workers, but %s is local to one process: clients will miss events "
            "published in the other workers. %s",
            workers,
            subject,
            fix,
        )


def _count_workers() -> int:
    # ASGI does not expose the count. The server's own settings are the only source that also
    # covers gunicorn.conf.py and uvicorn.run(workers=...).
    for server in _SERVERS:
        count = _read_worker_count(server)
        if count is not None:
            return count
    if multiprocessing.parent_process() is None:
        return 1
    flag = _FLAG.search(" ".join(sys.argv))
    text = flag[1] if flag else os.environ.get("GRANIAN_WORKERS", "")
    return int(text) if text.isdecimal() else 1


def _read_worker_count(server: str) -> int | None:
    """Return the setting of a server that has started this process as a worker."""
    place = _SERVERS[server]
    modules: set[str] = set()  # those with a frame on the stack
    for frame, _ in traceback.walk_stack(None):
        module = frame.f_globals.get("__name__") or ""
        modules.add(module)
        if module == place.module:
            count = getattr(frame.f_locals.get(place.variable), place.attribute, None)
            if isinstance(count, int):
                return count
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
