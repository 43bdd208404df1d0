"""Refuses polls at once while they would hold a WSGI worker until their timeout."""

from __future__ import annotations

import asyncio
import logging
import threading
from contextlib import suppress
from itertools import count
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine
    from concurrent.futures import Future


_LOG: Final = logging.getLogger("tidegate.live")
_PAUSE: Final = 0.5


class PollBreaker:
    """A circuit breaker that only a background check closes, so no request waits to find out.

    All methods are thread-safe.

    Args:
        submit: runs a coroutine in the service's event loop.
    """

    def __init__(self, submit: Callable[[Coroutine[Any, Any, None]], Future[None]]) -> None:
        self._submit = submit
        self._checking: Future[None] | None = None  # the breaker is open until it is done
        self._lock = threading.Lock()

    @property
    def is_open(self) -> bool:
        """Whether polls have to be refused."""
        return self._checking is not None and not self._checking.done()

    def trip(self, check: Callable[[int], Awaitable[object]]) -> None:
        """Open until ``check`` returns. It gets the attempt's number, and sets its own timeout."""
        with self._lock:
            if self.is_open:
                return
            self._checking = self._submit(_repeat(check))

    def close(self) -> None:
        """Stop checking."""
        if self._checking is not None:
            self._checking.cancel()


async def _repeat(check: Callable[[int], Awaitable[object]]) -> None:
    for attempt in count():
        with suppress(Exception):  # the service and the broker log their faults
            await check(attempt)
            break
        if not attempt:  # the first success often ends a slow start, which is no fault
            _LOG.warning("Live updates are unavailable. Polls are refused until they recover.")
        await asyncio.sleep(_PAUSE)
    if attempt:
        _LOG.info("Live updates have recovered.")
