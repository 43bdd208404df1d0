"""A future that can resume its waiter without a turn of the event loop."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable


_T = TypeVar("_T")


class Completion(asyncio.Future[_T]):
    """A future that always ends with `complete`, unless its waiter cancels it.

    A task awaits it like any other future.

    Attributes:
        resume: set by `FastProtocol._step`, which runs the waiting coroutine without a task. It
            must not raise. The coroutine continues inside `complete`, in the caller's context, so
            it cannot use ``asyncio.timeout`` or keep a context variable across the wait.
    """

    resume: Callable[[], None] | None = None

    def complete(self, result: _T) -> None:
        """Set the result, unless the future is done, and call `resume`, which may call back."""
        if not self.done():
            self.set_result(result)
            if self.resume is not None:
                resume, self.resume = self.resume, None
                resume()
