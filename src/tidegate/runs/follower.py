"""Follows a key from one run to the next."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from tidegate.errors import BrokerUnavailable
from tidegate.gateway.subscription.stream_request import StreamRequest
from tidegate.runs.log import POINTER_HISTORY, broker_timeout, decode_pointer

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from tidegate.gateway.brokers.base import Head
    from tidegate.gateway.subscription.subscription import Subscription
    from tidegate.runs.log import Pointer, RunLog, StoredRun
    from tidegate.stream import Drain


class Follower:
    """One subscription to a key's pointer channel. It is a `DrainableStream`.

    The subscription only signals a change. The pointers are read from the broker, so their order
    does not depend on this node's cache, and a slow consumer queues nothing.
    """

    full: Final = False
    """See `Reader.full`."""

    def __init__(self, log: RunLog, channel: str, drain: Drain) -> None:
        self._drain = drain
        self._log = log
        self._channel = channel
        self._subscription: Subscription | None = None  # Set by `join`, again after an eviction.
        self._changed = asyncio.Event()
        self.closed = False
        self._head: Head | None = None  # Of the last read.
        self._run_id = ""  # Of the last pointer. An early stop repeats it.
        self._expiry: asyncio.TimerHandle | None = None  # Set by `close_after`.

    def __call__(self) -> None:
        """Wake the consumer."""
        self._changed.set()

    async def join(self) -> None:
        """Subscribe, so that no later run is missed. Raises `BrokerUnavailable`."""
        node = self._log.gateway.node
        async with broker_timeout():
            await node.wake()
            if self._drain.draining or self.closed:
                self.close()
                return
            self._drain.add(self)
            self._subscription = node.subscribe(
                StreamRequest(channels=(self._channel,)), urgent=True
            )
            self._subscription.on_ready = self
            try:
                await self._subscription.joined()
            except Exception:
                if not self.closed:
                    raise
            self._subscription.take_entry()  # The opening frame is no change.

    async def iterate(self) -> AsyncGenerator[StoredRun]:
        """Yield the current run and each later one, until closed. Call `join` first."""
        pointers: list[Pointer] = []
        while not self.closed:
            if not pointers:
                if self._head is not None:
                    await self._wait_for_change()
                pointers = await self._read_pointers()
                continue
            pointer = pointers.pop(0)
            if pointer.id != self._run_id:
                self._run_id = pointer.id
                async with broker_timeout():
                    run = await self._log.find(self._channel, pointer, verify=True)
                if run is not None and not run.state.discarded:
                    yield run

    async def _read_pointers(self) -> list[Pointer]:
        """Return the pointers since the last read, oldest first. At first, only the latest."""
        if self.closed:
            return []
        broker = self._log.gateway.node.broker
        limit = 1 if self._head is None else POINTER_HISTORY
        async with broker_timeout():
            page = await broker.history(self._channel, limit=limit, newest_first=True)
        seen = None
        if self._head is not None and self._head.epoch == page.epoch:
            seen = self._head.position
        self._head = page.head
        pointers = []
        for record in page.publications:
            if record.position == seen:
                break
            pointers.append(decode_pointer(record))
        return pointers[::-1]

    async def _wait_for_change(self) -> None:
        subscription = self._subscription
        assert subscription is not None  # noqa: S101 - set by `join`
        changed = False
        while not self.closed:
            self._changed.clear()
            while subscription.take_entry() is not None:
                changed = True
            if subscription.evicted:
                subscription.abort()
                await self.join()
                return
            if subscription.ended:
                raise BrokerUnavailable("the subscription to the key has ended; follow it again")
            if changed:
                return
            if subscription.arm():
                await self._changed.wait()

    def close_after(self, seconds: float) -> None:
        """Schedule `close`."""
        if not self.closed:
            self._expiry = asyncio.get_running_loop().call_later(seconds, self.close)

    def close(self) -> None:
        """Release the subscription, and end `iterate` instead of yielding another run."""
        self.closed = True
        self._changed.set()
        if self._subscription is not None:
            self._subscription.abort()
        if self._expiry is not None:
            self._expiry.cancel()
        self._drain.discard(self)

    disconnect = close

    def close_gracefully(self, frame: bytes, seconds: float) -> None:  # noqa: ARG002
        """See `DrainableStream`."""
        self.close()
