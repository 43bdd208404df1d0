"""Detects that a server runs this application, and in several worker processes."""

from __future__ import annotations

import multiprocessing
import os
import re
import sys
import traceback
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping
    from logging import Logger


# The module that starts a worker, and the path from its local variables to the server's settings.
_SETTINGS: Final = {
    "uvicorn._subprocess": ("config", "workers"),
    "gunicorn.arbiter": ("self", "num_workers"),
    "hypercorn.asyncio.run": ("config", "workers"),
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
    for frame, _ in traceback.walk_stack(None):
        if path := _SETTINGS.get(frame.f_globals.get("__name__", "")):
            count = getattr(frame.f_locals.get(path[0]), path[1], None)
            if isinstance(count, int):
                return count
    if multiprocessing.parent_process() is None:
        return 1
    flag = _FLAG.search(" ".join(sys.argv))
    text = flag[1] if flag else os.environ.get("GRANIAN_WORKERS", "")
    return int(text) if text.isdecimal() else 1
