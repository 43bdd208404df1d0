"""Makes a stopping uvicorn server wait for work that belongs to no request."""

from __future__ import annotations

import asyncio
import sys
from typing import Any

from tidegate._internal.private_names import warn_about_private_name


def postpone_lifespan_shutdown(handler: object, task: asyncio.Task[Any]) -> None:
    """Wait for `task` as for a request, if the signal handler is that of a uvicorn server.

    The application's lifespan then keeps its clients and pools open until the task is done.
    """
    server = getattr(handler, "__self__", None)
    state = getattr(server, "server_state", None)
    requests = getattr(state, "tasks", None)
    if isinstance(requests, set):
        # A task of its own, because uvicorn cancels it at --timeout-graceful-shutdown.
        waiter = task.get_loop().create_task(asyncio.wait([task]))
        requests.add(waiter)
        waiter.add_done_callback(requests.discard)
    elif isinstance(server, getattr(sys.modules.get("uvicorn"), "Server", ())):
        warn_about_private_name(
            "uvicorn",
            "Server.server_state.tasks",
            "the application's lifespan may end while Tidegate's shutdown still needs it",
        )
