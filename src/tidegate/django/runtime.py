"""This process's service, and the event loop that it runs in."""

from __future__ import annotations

import asyncio
import atexit
import contextvars
import threading
from typing import TYPE_CHECKING, Any, Final, TypeVar

from django.core.signals import setting_changed

from tidegate.django.service import ProjectService

if TYPE_CHECKING:
    from collections.abc import Coroutine
    from concurrent.futures import Future


_T = TypeVar("_T")

_STOP_SECONDS: Final = 10.0
_lock: Final = threading.Lock()
_current: Final[list[Runtime]] = []


class Runtime:
    """A `ProjectService` in an ASGI server's loop or, without one, in a thread of its own."""

    def __init__(self, loop: asyncio.AbstractEventLoop | None) -> None:
        self.service = ProjectService()
        self.loop = loop or asyncio.new_event_loop()
        if loop is None:
            self._stopping = asyncio.Event()
            self._thread = threading.Thread(target=self._run, name="tidegate", daemon=True)
            self._thread.start()
            atexit.register(self._stop_thread)
            setting_changed.connect(self._stop_after_live_server)

    def submit(self, work: Coroutine[Any, Any, _T]) -> Future[_T]:
        """Run `work` in the loop. It may outlive the request, so it gets none of its context."""
        return contextvars.Context().run(asyncio.run_coroutine_threadsafe, work, self.loop)

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self.loop) as runner:
            runner.run(self._stopping.wait())
            runner.run(self.service.stop())

    def _stop_thread(self) -> None:
        atexit.unregister(self._stop_thread)
        setting_changed.disconnect(self._stop_after_live_server)
        self.loop.call_soon_threadsafe(self._stopping.set)
        self._thread.join(_STOP_SECONDS)

    def _stop_after_live_server(self, setting: str, *, enter: bool, **_: object) -> None:
        # LiveServerTestCase restores this setting. Open connections would block DROP DATABASE.
        if setting == "ALLOWED_HOSTS" and not enter:
            self._stop_thread()


def get_runtime(loop: asyncio.AbstractEventLoop | None) -> Runtime:
    """Return the process's runtime. The first call creates it for `loop`."""
    with _lock:
        if not _current or _current[0].loop.is_closed():
            _current[:] = [Runtime(loop)]
        return _current[0]
