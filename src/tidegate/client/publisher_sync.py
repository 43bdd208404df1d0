"""Publishing to channels from synchronous code."""

from __future__ import annotations

import asyncio
import os
import selectors
import threading
import weakref
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Self

from tidegate.client.channel_publisher import Publisher
from tidegate.client.http import DEADLINE
from tidegate.client.items import Published, PublishItem
from tidegate.errors import ClientError, ItemRefused

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping


_GRACE_SECONDS: Final = 10.0


class SyncPublisher:
    """A blocking `Publisher` that threads and forked processes can share.

    Create one at module level. Each process starts its own I/O thread and connections on its first
    publish. A call returns once its event is stored, so exiting without `close` loses no events. If
    the first connection to a broker fails, the call raises `BrokerUnavailable`, and the next call
    connects again.

    It takes the arguments of `Publisher`, except for ``client`` and broker objects, whose
    connections cannot be recreated after a fork. Callbacks run on the I/O thread.
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        broker: str | None = None,
        deadline: float = DEADLINE,
        **options: Any,
    ) -> None:
        if "client" in options or not isinstance(broker, str | None):
            raise TypeError(
                "SyncPublisher cannot share a client or broker object between processes; pass a URL"
            )
        options["namespaces"] = tuple(options.get("namespaces", ()))
        self._create = partial(Publisher, url, broker=broker, **options)
        self._create()  # Validate the arguments now. This opens no connection.
        self._deadline = deadline
        self._closed = False
        # Keyed by pid, because servers that fork in C bypass os.register_at_fork. A child keeps its
        # parent's entries, so that it never finalizes the parent's connections.
        self._locks: dict[int, threading.Lock] = {}
        self._threads: dict[int, _IoThread] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Wait for calls in progress, then close this process's connections. Idempotent."""
        with self._get_lock():
            self._closed = True
            thread = self._threads.get(os.getpid())
        if thread is not None:
            thread.stop()
            thread.join(_add_grace(self._deadline))

    def publish(
        self,
        channel: str,
        type: str,  # noqa: A002 - the name of the field on the wire
        data: Any = None,
        *,
        idempotency_key: str | None = None,
        version: int | None = None,
        tags: Mapping[str, str] | None = None,
        meta: Mapping[str, Any] | None = None,
        deadline: float | None = None,
    ) -> Published:
        """Publish an event and wait until it is stored. See `Publisher.publish`."""
        item = PublishItem(channel, type, data, idempotency_key, version, tags, meta)
        (result,) = self.publish_many([item], deadline=deadline)
        if isinstance(result, ItemRefused):
            raise result
        return result

    def publish_many(
        self,
        items: Iterable[PublishItem | Mapping[str, Any]],
        *,
        deadline: float | None = None,
    ) -> list[Published | ItemRefused]:
        """Publish events in order, in one request. See `Publisher.publish_many`.

        Raises:
            BrokerUnavailable: the first connection to a broker failed; the next call tries again.
            RuntimeError: the publisher is closed.
        """
        batch = list(items)  # A lazy ORM query must run on the caller's thread.
        seconds = self._deadline if deadline is None else deadline
        with self._get_lock():
            if self._closed:
                raise RuntimeError("this SyncPublisher is closed; create a new one")
            thread = self._threads.get(os.getpid())
            if thread is None or not thread.is_alive():
                thread = _IoThread(self, self._create)
                thread.start()
                self._threads[os.getpid()] = thread
            call = asyncio.run_coroutine_threadsafe(thread.publish(batch, seconds), thread.loop)
        try:
            return call.result(_add_grace(seconds))
        except TimeoutError:
            raise ClientError(
                f"no response within {seconds} s; retry with the same idempotency key"
            ) from None
        finally:
            call.cancel()  # Stop retrying if a signal interrupted the caller.

    def _get_lock(self) -> threading.Lock:
        return self._locks.setdefault(os.getpid(), threading.Lock())


class _IoThread(threading.Thread):
    """Runs a `Publisher` until ``stop()`` is called or `owner` is garbage collected."""

    def __init__(self, owner: SyncPublisher, create: Callable[[], Publisher]) -> None:
        super().__init__(name="tidegate-publisher", daemon=True)
        # A fork shares an epoll set, so an exiting child could unregister its parent's sockets.
        selector = getattr(selectors, "PollSelector", selectors.SelectSelector)  # Windows lacks it
        self.loop = asyncio.SelectorEventLoop(selector())
        self._create = create
        self._connecting: asyncio.Task[Publisher] | None = None
        self._calls: set[asyncio.Task[Any]] = set()
        self._stopping = asyncio.Event()
        weakref.finalize(owner, self.stop).atexit = False

    def stop(self) -> None:
        # Not the finalizer itself, which can be disabled by the time an atexit handler runs.
        with suppress(RuntimeError):  # the loop has closed
            # The loop keeps its callbacks in order, so every earlier call has its task by then.
            self.loop.call_soon_threadsafe(self._stopping.set)

    def run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self.loop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        await self._stopping.wait()
        await asyncio.sleep(0)  # Let calls that were just submitted start.
        await asyncio.gather(*self._calls, return_exceptions=True)
        if self._connecting is not None:
            self._connecting.cancel()
            (publisher,) = await asyncio.gather(self._connecting, return_exceptions=True)
            if isinstance(publisher, Publisher):
                await publisher.aclose()

    async def publish(
        self, batch: list[PublishItem | Mapping[str, Any]], seconds: float
    ) -> list[Published | ItemRefused]:
        if call := asyncio.current_task():
            self._calls.add(call)
            call.add_done_callback(self._calls.discard)
        connecting = self._connecting
        if connecting is None or (connecting.done() and connecting.exception()):
            connecting = self._connecting = asyncio.create_task(self._create().__aenter__())
        if not connecting.done():
            end = self.loop.time() + seconds
            await asyncio.wait_for(asyncio.shield(connecting), seconds)
            seconds = max(round(end - self.loop.time(), 3), 0.001)
        return await connecting.result().publish_many(batch, deadline=seconds)


def _add_grace(seconds: float) -> float:
    return min(seconds + _GRACE_SECONDS, threading.TIMEOUT_MAX)
