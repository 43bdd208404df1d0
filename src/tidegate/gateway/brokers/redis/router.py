"""Finds each partition's primary and runs commands there, across failovers and slot moves."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar

from redis import exceptions

from tidegate.backends.redis import REDIS_ERRORS, create_connection
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.redis.connection import NotSentError, PipelinedConnection
from tidegate.gateway.brokers.redis.layout import Layout, load_script

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence

    from tidegate.backends.redis import Address, RedisUrl
    from tidegate.gateway.brokers.redis.connection import Argument, Listener
    from tidegate.gateway.brokers.redis.layout import Partition

__all__ = ["Router", "gather_all", "was_not_executed"]

_log = logging.getLogger("tidegate.gateway")
_T = TypeVar("_T")
_Purpose = Literal["read", "write", "pubsub", "discovery"]

_DISCOVERY_INTERVAL: Final = 1.0
_DISCOVERY_WAIT: Final = 0.1
_WARNING_INTERVAL: Final = 10.0
_NOT_EXECUTED: Final = (
    NotSentError,
    exceptions.AskError,
    exceptions.ClusterDownError,
    exceptions.OutOfMemoryError,
    exceptions.ReadOnlyError,
    exceptions.TryAgainError,
)


def was_not_executed(error: BrokerUnavailable) -> bool:
    """Tell whether a failed `Router.execute` certainly had no effect."""
    return isinstance(error.__cause__, _NOT_EXECUTED)


async def gather_all(calls: Iterable[Awaitable[object]]) -> None:
    """Run calls concurrently, and raise the first error only after all have finished."""
    for result in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result


class Router:
    """Owns a running broker's connections and tasks.

    Each primary gets one connection per purpose, so history pages do not delay publishes.
    """

    def __init__(self, url: RedisUrl, timeout: float) -> None:
        self.layout = Layout(url)
        self._url = url
        self._timeout = timeout
        self._primaries = dict.fromkeys(self.layout.partitions, url.addresses[0])
        self._seeds = deque(url.addresses)
        self._connections: dict[tuple[Address, _Purpose], PipelinedConnection] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._discovery: asyncio.Task[None] | None = None
        self._next_warning = 0.0
        self._closed = False

    async def start(self) -> None:
        """Find the primaries and keep following them."""
        if self._url.topology != "standalone":
            await self._discover()
            self.spawn(self._poll())

    async def close(self) -> None:
        """Close all connections and stop all tasks."""
        self._closed = True
        for connection in self._connections.values():
            connection.close(ConnectionError("the broker has stopped"))
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task that `close` cancels."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def run_script(
        self,
        partition: Partition,
        name: str,
        keys: Sequence[Argument],
        *args: Argument,
        write: bool = False,
    ) -> Any:
        """Run ``lua/<name>.lua`` with `execute`, passing a new random seed before ``args``."""
        source, sha = load_script(name)

        async def evaluate(connection: PipelinedConnection) -> Any:
            arguments = (len(keys), *keys, os.urandom(16), *args)
            try:
                return await connection.call("EVALSHA", sha, *arguments)
            except exceptions.NoScriptError:
                return await connection.call("EVAL", source, *arguments)

        return await self.execute(partition, "write" if write else "read", evaluate)

    async def execute(
        self,
        partition: Partition,
        purpose: _Purpose,
        operation: Callable[[PipelinedConnection], Awaitable[_T]],
        listener: Listener | None = None,
    ) -> _T:
        """Run an operation on a partition's primary.

        A write is repeated only if the failure proves that it was not executed.

        Raises:
            BrokerUnavailable: it failed; see `was_not_executed`.
        """
        now = asyncio.get_running_loop().time
        deadline = now() + self._timeout
        reconnected, pause = False, 0.001
        while True:
            address = self._primaries[partition]
            try:
                return await operation(self._connect(address, purpose, listener))
            except REDIS_ERRORS as error:
                retry = now() < deadline and not self._closed
                if isinstance(error, exceptions.MovedError):
                    self._primaries[partition] = (error.host or address[0], error.port)
                elif isinstance(error, ConnectionError | exceptions.ReadOnlyError):
                    await self._handle_failure(address, error)
                    safe = purpose != "write" or isinstance(error, _NOT_EXECUTED)
                    retry, reconnected = retry and safe and not reconnected, True
                # Scripts cannot run while their keys are split between two servers, so ASK is
                # not followed. The call waits for the end of the migration.
                elif not isinstance(error, exceptions.AskError | exceptions.TryAgainError):
                    retry = False
                if not retry:
                    raise BrokerUnavailable(f"Redis is unavailable: {_explain(error)}") from error
            await asyncio.sleep(pause)
            pause = min(2 * pause, 0.1)

    def _connect(
        self, address: Address, purpose: _Purpose, listener: Listener | None = None
    ) -> PipelinedConnection:
        if self._closed:
            raise NotSentError("the broker has stopped")
        old = self._connections.get((address, purpose))
        if old is not None and old.error is None:
            return old
        sentinel = purpose == "discovery" and self._url.topology == "sentinel"
        connection = self._connections[address, purpose] = PipelinedConnection(
            create_connection(self._url, address, sentinel=sentinel),
            self._timeout,
            listener=listener,
            recovering=old is not None and isinstance(old.error, TimeoutError),
        )
        self.spawn(connection.run())
        return connection

    def _disconnect(self, address: Address) -> None:
        for key in [key for key in self._connections if key[0] == address]:
            self._connections.pop(key).close(ConnectionError("the primary has changed"))

    async def _handle_failure(self, address: Address, error: Exception) -> None:
        if (now := time.monotonic()) >= self._next_warning and not self._closed:
            self._next_warning = now + _WARNING_INTERVAL
            _log.warning("a call to Redis at %s:%d failed: %s", *address, error)
        if isinstance(error, exceptions.ReadOnlyError):
            # Managed services fail over by changing DNS, which only a new connection sees.
            self._disconnect(address)
        if self._url.topology != "standalone" and not self._closed:
            await asyncio.wait([self._start_discovery(next_seed=True)], timeout=_DISCOVERY_WAIT)

    async def _poll(self) -> None:
        # A replaced primary can keep accepting writes, so errors alone do not reveal a failover.
        while True:
            await asyncio.sleep(_DISCOVERY_INTERVAL)
            self._start_discovery()

    def _start_discovery(self, *, next_seed: bool = False) -> asyncio.Task[None]:
        if self._discovery is None or self._discovery.done():
            if next_seed:  # The current one may have an outdated view.
                self._seeds.rotate(-1)
            self._discovery = self.spawn(self._discover())
        return self._discovery

    async def _discover(self) -> None:
        """Update the primaries from the first seed that knows them; otherwise keep them."""
        for seed in list(self._seeds):
            with suppress(*REDIS_ERRORS):
                if primaries := await self._query(seed):
                    self._update(primaries)
                    return
            self._seeds.rotate(-1)

    async def _query(self, seed: Address) -> dict[Partition, Address]:
        connection = self._connect(seed, "discovery")
        if self._url.topology == "sentinel":
            reply = await connection.call("SENTINEL", "GET-MASTER-ADDR-BY-NAME", self._url.service)
            return {self.layout.partitions[0]: (reply[0].decode(), int(reply[1]))} if reply else {}
        primaries: dict[Partition, Address] = {}
        members = set(self._url.addresses)
        for first, last, *servers in await connection.call("CLUSTER", "SLOTS"):
            addresses = [(host.decode() if host else seed[0], port) for host, port, *_ in servers]
            members.update(addresses)
            primaries |= {p: addresses[0] for p in self._primaries if first <= p.slot <= last}
        if primaries and members | {seed} != set(self._seeds):
            self._seeds = deque([seed, *members - {seed}])
        return primaries

    def _update(self, primaries: dict[Partition, Address]) -> None:
        self._primaries |= primaries
        in_use = {address for address, purpose in self._connections if purpose != "discovery"}
        for address in in_use.difference(self._primaries.values()):
            _log.warning("Redis at %s:%d is no longer a primary", *address)
            self._disconnect(address)


def _explain(error: Exception) -> str:
    """Describe a failure without server addresses, because clients see the text."""
    if not isinstance(error, exceptions.ResponseError):
        return "the connection failed or timed out"
    if isinstance(error, exceptions.AskError | exceptions.TryAgainError):
        return "the channel's hash slot is being migrated"
    return str(error)
