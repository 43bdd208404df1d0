"""Lets a few stream requests log in at a time, and skips those whose client has left.

A client gives a silent request up before the queue does, and sends another. If the queue ran both
logins, it would grow faster than it drains.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from typing import TYPE_CHECKING, Final, Self

from anyio.lowlevel import RunVar

from tidegate.gateway.publish.reauthorization import note_arrival, note_request_start
from tidegate.stream.responses import refuse

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import ExitStack

    from starlette.responses import Response
    from starlette.types import Message, Receive, Scope


_WAIT_SECONDS: Final = 30.0
_OVERDUE_SECONDS: Final = 2.0
_MAX_MESSAGES: Final = 4
"""A GET has one message before its disconnect, but middleware may repeat that message forever."""

_SCOPE_KEY: Final = "tidegate.read_ahead"
_logins: Final[RunVar[dict[int, _Turns]]] = RunVar("tidegate logins")
"""The turns by their number, because one event loop can serve several frameworks."""


class ReadAhead:
    """Replaces a request's ``receive``, so that `wait_for_login_turn` can notice a disconnect.

    The application still gets every message. It also takes over a pending call, because cancelling
    one makes some servers report a disconnect. Use the ``with`` block for the whole response.
    """

    __slots__ = ("_calls", "_on_disconnect", "_receive", "_scope")

    def __init__(self, scope: Scope, receive: Receive) -> None:
        self._scope = scope
        self._receive = receive
        self._calls: deque[asyncio.Future[Message]] | None = None  # most requests never wait
        self._on_disconnect: Callable[[], None] | None = None  # set while it reads ahead

    def __enter__(self) -> Self:
        self._scope[_SCOPE_KEY] = self
        return self

    def __exit__(self, *_: object) -> None:
        self._scope.pop(_SCOPE_KEY, None)
        for call in self._calls or ():
            call.cancel()

    async def __call__(self) -> Message:
        """Return the next message."""
        while self._calls:
            if self._calls[0].done():
                return self._calls.popleft().result()
            await asyncio.wait([self._calls[0]])
        return await self._receive()

    def start(self, on_disconnect: Callable[[], None]) -> None:
        """Read in the background until `stop`. Nothing else may receive meanwhile."""
        self._on_disconnect = on_disconnect
        self._calls = deque()
        self._read(self._calls)

    def stop(self) -> None:
        """Start no further call."""
        self._on_disconnect = None

    def _read(self, calls: deque[asyncio.Future[Message]]) -> None:
        def check(call: asyncio.Future[Message]) -> None:
            if call.cancelled() or call.exception() or self._on_disconnect is None:
                return
            if call.result()["type"] == "http.disconnect":
                self._on_disconnect()
            elif len(calls) < _MAX_MESSAGES:
                self._read(calls)

        async def receive() -> Message:
            return await self._receive()

        calls.append(asyncio.create_task(receive()))
        calls[-1].add_done_callback(check)


class _Turns:
    """A semaphore that serves the newest request first.

    A reauthorization during a request's wait ends its stream. In a fair queue that is longer than
    the time between two reauthorizations, that would happen to every request.

    While requests keep coming, as polls do, the oldest would never be served. So if the oldest has
    waited for `_OVERDUE_SECONDS`, it gets every second turn.
    """

    def __init__(self, limit: int) -> None:
        self._free = limit  # 0 while any request waits
        # Each with the loop's time at which it is overdue, oldest first.
        self._waiting: OrderedDict[asyncio.Future[None], float] = OrderedDict()
        self._has_served_newest = False  # by the last `release`, and others still wait

    def locked(self) -> bool:
        return self._free == 0

    async def acquire(self) -> None:
        if self._free:
            self._free -= 1
            return
        loop = asyncio.get_running_loop()
        turn = loop.create_future()
        self._waiting[turn] = loop.time() + _OVERDUE_SECONDS
        try:
            await turn
        except asyncio.CancelledError:
            self._waiting.pop(turn, None)
            if not turn.cancelled():  # it had just received its turn
                self.release()
            raise

    def release(self) -> None:
        while self._waiting:
            oldest, overdue_at = next(iter(self._waiting.items()))
            serves_oldest = self._has_served_newest and oldest.get_loop().time() >= overdue_at
            turn, _ = self._waiting.popitem(last=not serves_oldest)
            if not turn.cancelled():
                self._has_served_newest = not serves_oldest and bool(self._waiting)
                turn.set_result(None)
                return
        self._has_served_newest = False
        self._free += 1


async def wait_for_login_turn(scope: Scope, turn: ExitStack, limit: int) -> Response | None:
    """Take one of the event loop's ``limit`` turns until ``turn`` closes, or return a refusal.

    Call it inside the request's `ReadAhead`.
    """
    if (by_limit := _logins.get(None)) is None:
        by_limit = {}
        _logins.set(by_limit)
    logins = by_limit.setdefault(limit, _Turns(limit))
    if logins.locked():  # middleware around the whole application may have loaded the user
        note_arrival(scope)
    if not await _acquire(logins, scope.pop(_SCOPE_KEY, None)):
        return refuse(scope, "rate_limited", "too many streams are opening; retry later")
    turn.callback(logins.release)
    note_request_start(scope)
    return None


async def _acquire(logins: _Turns, messages: ReadAhead | None) -> bool:
    """Return false if the wait takes too long, or if the client leaves during it."""
    deadline = asyncio.timeout(_WAIT_SECONDS if logins.locked() else None)  # a timer is costly

    def give_up() -> None:
        if not deadline.expired():
            deadline.reschedule(0)

    try:
        async with deadline:
            if messages is not None and logins.locked():
                messages.start(give_up)
            await logins.acquire()
            return True
    except TimeoutError:
        return False
    finally:
        if messages is not None:
            messages.stop()
