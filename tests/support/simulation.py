"""An event loop with simulated time, for fast and reproducible tests."""

from __future__ import annotations

import asyncio
import math
import selectors
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Coroutine, Mapping


START: Final = 1_700_000_000.0
"""The initial Unix time of a `SimulatedClock`."""

_STALLED_SECONDS: Final = 5.0


class _JumpingSelector(selectors.BaseSelector):
    """A selector that advances simulated time instead of blocking."""

    def __init__(self) -> None:
        self._inner = selectors.DefaultSelector()
        self.now = 0.0

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        return self._inner.register(fileobj, events, data)

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        return self._inner.unregister(fileobj)

    def modify(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        return self._inner.modify(fileobj, events, data)

    def close(self) -> None:
        self._inner.close()

    def get_map(self) -> Mapping[Any, selectors.SelectorKey]:
        return self._inner.get_map()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is not None:
            ready = self._inner.select(0)
            # Advance by one more float: at large values rounding swallows asyncio's clock
            # resolution, and a timer due exactly now would never fire.
            self.now = math.nextafter(self.now + (0.0 if ready else timeout), math.inf)
            return ready
        # No timer is set, but another thread may still wake the loop.
        ready = self._inner.select(_STALLED_SECONDS)
        if not ready:
            raise RuntimeError("the simulation is stalled: every task waits, and no timer is set")
        return ready


class SimulatedLoop(asyncio.SelectorEventLoop):
    """An event loop that jumps to the next timer instead of sleeping.

    Only timer order decides scheduling. A program with seeded randomness and no threads or sockets
    is deterministic.

    Raises:
        RuntimeError: deadlock. All tasks are waiting, with no timer and no call from a thread.
    """

    def __init__(self) -> None:
        self._jumping = _JumpingSelector()
        super().__init__(self._jumping)

    def time(self) -> float:
        """Seconds since the loop began, simulated."""
        return self._jumping.now


class SimulatedClock:
    """A ``clock`` argument that advances with the running loop's time, simulated or not.

    Args:
        start: seconds since 1970 at the first call.

    Attributes:
        offset: seconds to add. Change it to make the clock jump.
    """

    def __init__(self, start: float = START) -> None:
        self._start = start
        self._began: float | None = None
        self.offset = 0.0

    def __call__(self) -> float:
        """Return seconds since 1970."""
        now = asyncio.get_running_loop().time()
        if self._began is None:
            self._began = now
        return self._start + now - self._began + self.offset


def run_simulated[T](main: Coroutine[Any, Any, T]) -> T:
    """Like ``asyncio.run``, in a new `SimulatedLoop`. Leftover tasks are cancelled."""
    with asyncio.Runner(loop_factory=SimulatedLoop) as runner:
        return runner.run(main)
