"""Runs a `LiveService` for synchronous code."""

from __future__ import annotations

import asyncio
import atexit
import contextvars
import os
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

from tidegate.live.breaker import PollBreaker

if TYPE_CHECKING:
    from collections.abc import Coroutine
    from concurrent.futures import Future

    from tidegate.live.service import LiveService


_T = TypeVar("_T")
_Service = TypeVar("_Service", bound="LiveService")

_STOP_SECONDS: Final = 10.0


class Runtime(Generic[_Service]):
    """A service in an ASGI server's loop or, without one, in a thread that stops at exit."""

    def __init__(self, service: _Service, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self.service = service
        self.loop = loop or asyncio.new_event_loop()
        self.breaker = PollBreaker(self.submit)
        self._pid = os.getpid()
        self._thread: threading.Thread | None = None
        if loop is None:
            self._stopping = asyncio.Event()
            self._thread = threading.Thread(target=self._run, name="tidegate", daemon=True)
            self._thread.start()
            # This also keeps a forked process from finalizing its parent's connections.
            atexit.register(self.stop)

    @property
    def usable(self) -> bool:
        """False once the loop has closed, and in a forked process, which lacks the thread."""
        return self._pid == os.getpid() and not self.loop.is_closed()

    def submit(self, work: Coroutine[Any, Any, _T]) -> Future[_T]:
        """Run `work` in the loop. It may outlive the request, so it gets none of its context."""
        return contextvars.Context().run(asyncio.run_coroutine_threadsafe, work, self.loop)

    def stop(self) -> None:
        """Stop the service and its thread, if it has one."""
        if self._thread is not None and self.usable:
            atexit.unregister(self.stop)
            self.breaker.close()
            with suppress(RuntimeError):  # another caller has stopped it meanwhile
                self.loop.call_soon_threadsafe(self._stopping.set)
            self._thread.join(_STOP_SECONDS)

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self.loop) as runner:
            runner.run(self._stopping.wait())
            runner.run(self.service.stop())
