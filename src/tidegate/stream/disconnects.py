"""Lets a route see whether its client has left, without disturbing the stream that it returns.

Starlette's ``is_disconnected`` cancels a call of ``receive``. After that, gunicorn's ASGI worker
reports a disconnect although the client is still there. The call is therefore left pending here,
and the stream takes it over, because some servers report a disconnect only once.
"""

from __future__ import annotations

import asyncio
import weakref
from contextlib import suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.types import Receive, Scope


_SCOPE_KEY: Final = "tidegate.disconnect"


async def has_disconnected(request: Request) -> bool:
    """Return whether the client is known to have left. The request's body must have been read."""
    watch = _find_watch(request.scope)
    if watch is None or watch.receive is not request.receive:
        watch = _Watch(request.receive)
        request.scope[_SCOPE_KEY] = watch
        await asyncio.sleep(0)  # Lets the task take a message that is already waiting.
    return watch.has_left


async def wait_for_disconnect(scope: Scope, receive: Receive) -> None:
    """Wait until the client has left, ignoring other messages."""
    watch = _find_watch(scope)
    if watch is not None:
        del scope[_SCOPE_KEY]
        # If the route has used a task of its own, the watch may be cancelled just now.
        try:
            await asyncio.wait([watch.task])
        finally:
            watch.task.cancel()
        if watch.has_left:
            return
    while (await receive())["type"] != "http.disconnect":
        pass


def _find_watch(scope: Scope) -> _Watch | None:
    """Tests often share one scope between requests, so it can have the watch of an earlier loop."""
    watch: _Watch | None = scope.get(_SCOPE_KEY)
    if watch is None or watch.task.get_loop() is not asyncio.get_running_loop():
        return None
    return watch


class _Watch:
    """A pending call of ``receive``.

    The route may never send a stream. The call is then cancelled when the request's task ends, or
    when its scope is freed, as in a test that calls the route directly.

    Attributes:
        task: its result says whether the client has left.
    """

    def __init__(self, receive: Receive) -> None:
        task = asyncio.create_task(_receive_disconnect(receive))
        self.task = task
        self.receive = receive
        owner = asyncio.current_task()
        assert owner is not None  # noqa: S101 - created by a coroutine

        def cancel(_: object = None) -> None:
            # The garbage collector can call this in any thread, even after the loop has closed.
            with suppress(RuntimeError):
                task.get_loop().call_soon_threadsafe(task.cancel)

        weakref.finalize(self, cancel)
        owner.add_done_callback(cancel)
        # Some servers use one task for all requests of a connection.
        task.add_done_callback(lambda _: owner.remove_done_callback(cancel))

    @property
    def has_left(self) -> bool:
        return self.task.done() and not self.task.cancelled() and self.task.result()


async def _receive_disconnect(receive: Receive) -> bool:
    try:
        message = await receive()
    except Exception:  # noqa: BLE001 - as for a `Request` that was created without ``receive``
        return False
    return bool(message["type"] == "http.disconnect")
