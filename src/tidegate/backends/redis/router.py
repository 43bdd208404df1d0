"""The connection policy of everything that uses Redis.

Commands run on their slot's primary, across failovers and slot moves. A connection that is closed,
silent or leads to a read-only server is replaced.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import logging
import os
import re
from collections import deque
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, Literal

from redis import exceptions
from redis.crc import key_slot

from tidegate._internal.clock import monotonic
from tidegate._internal.tasks import TaskOwner
from tidegate.backends.redis.client import REDIS_ERRORS, describe_failure
from tidegate.backends.redis.connection import NotSentError, PipelinedConnection
from tidegate.errors import BrokerUnavailable

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Sequence

    from tidegate.backends.redis.client import Address, RedisUrl
    from tidegate.backends.redis.connection import Argument, Listener


_log = logging.getLogger("tidegate.redis")
_Purpose = Literal["read", "write", "pubsub", "discovery"] | int
"""What a connection is used for. Those for blocking commands are numbered."""

_DISCOVERY_INTERVAL: Final = 1.0
_DISCOVERY_TIMEOUT: Final = 2.0
_DISCOVERY_WAIT: Final = 0.1
_WARNING_INTERVAL: Final = 10.0
_DEMOTED: Final = (exceptions.ReadOnlyError, exceptions.MasterDownError)
_NOT_EXECUTED: Final = (
    NotSentError,
    exceptions.AskError,
    exceptions.ClusterDownError,
    exceptions.NoScriptError,
    exceptions.OutOfMemoryError,
    exceptions.ReadOnlyError,
    exceptions.TryAgainError,
)


def was_not_executed(error: BrokerUnavailable) -> bool:
    """Tell whether a failed `RedisRouter.execute` certainly had no effect."""
    return isinstance(error.__cause__, _NOT_EXECUTED)


def slot_of(key: str) -> int:
    """Return a key's hash slot."""
    return key_slot(key.encode())


class RedisRouter(TaskOwner):
    """Owns one component's connections and tasks.

    Each primary gets one connection per purpose, so large reads do not delay writes.

    Args:
        url: the deployment.
        slots: the hash slots that will be used.
        timeout: seconds without a response after which a connection is closed.

    Attributes:
        generation: changes with each new connection for reads, which may see older data.
    """

    def __init__(self, url: RedisUrl, slots: Iterable[int], timeout: float = 5.0) -> None:
        super().__init__("tidegate redis")
        self.generation = 0
        self._url = url
        self._timeout = timeout
        self._primaries = dict.fromkeys(slots, url.addresses[0])
        self._seeds = deque(url.addresses)
        self._connections: dict[tuple[Address, _Purpose], PipelinedConnection] = {}
        self._blocked: set[int] = set()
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
            connection.close(ConnectionError("the client has stopped"))
        await self.cancel_tasks()

    async def call(self, command: str, key: str, *args: Argument) -> Any:
        """Run a command that is safe to repeat, with `execute`."""
        return await self.execute(slot_of(key), "read", lambda c: c.call(command, key, *args))

    async def call_blocking(self, slot: int, seconds: float, *command: Argument) -> Any:
        """Run a command that blocks for up to ``seconds``, on a connection of its own."""

        async def block(connection: PipelinedConnection) -> Any:
            await connection.wait_connected()
            connection.blocking_time = seconds
            try:
                return await connection.call(*command)
            except asyncio.CancelledError:
                connection.close(ConnectionError("the blocking command was cancelled"))
                raise

        number = next(n for n in itertools.count() if n not in self._blocked)
        self._blocked.add(number)
        try:
            return await self.execute(slot, number, block)
        finally:
            self._blocked.remove(number)

    async def evaluate(
        self,
        source: str,
        keys: Sequence[str | bytes],
        *args: Argument,
        write: bool = False,
        replicate: bool = False,
    ) -> Any:
        """Run a script with `execute`.

        Args:
            source: the Lua code.
            keys: at least one; in Cluster, all with the same hash tag.
            args: the script's ``ARGV``.
            write: the script is not safe to repeat.
            replicate: also wait for the URL's ``wait_replicas``.
        """
        first = os.fsdecode(keys[0])

        async def run(connection: PipelinedConnection) -> Any:
            try:
                reply = await connection.call("EVALSHA", _digest(source), len(keys), *keys, *args)
            except exceptions.NoScriptError:
                reply = await connection.call("EVAL", source, len(keys), *keys, *args)
            if replicate and self._url.wait_replicas:
                await connection.wait_for_replicas(self._url.wait_replicas, f"{first} wait")
            return reply

        return await self.execute(slot_of(first), "write" if write else "read", run)

    def submit(
        self,
        slot: int,
        source: str,
        keys: Sequence[str | bytes],
        args: Sequence[Argument],
        done: Callable[[Any], None],
        *,
        write: bool = False,
    ) -> None:
        """Start a script, and later call ``done`` once with its reply or a `BrokerUnavailable`.

        This needs no task unless it must wait: for a connection, a retry or, with ``write``, the
        URL's ``wait_replicas``. Such a script can be overtaken by later ones.
        """
        address = self._primaries[slot]

        def evaluate() -> None:
            work = self.evaluate(source, keys, *args, write=write, replicate=write)
            self.spawn(work).add_done_callback(on_task_done)

        def on_task_done(task: asyncio.Task[Any]) -> None:
            outcome = BrokerUnavailable("the call to Redis was interrupted")
            try:
                with suppress(asyncio.CancelledError):
                    outcome = task.result()
            except BrokerUnavailable as error:
                outcome = error
            finally:  # The loop logs any other error.
                done(outcome)

        def on_reply(reply: object) -> None:
            if not isinstance(reply, Exception):
                done(reply)
            elif not self._closed and (isinstance(reply, _NOT_EXECUTED) or not write):
                evaluate()  # It handles the error, if that persists.
            else:
                if isinstance(reply, ConnectionError):
                    self._handle_failure(address, reply)
                done(self._wrap_error(address, reply))

        connection = self._connections.get((address, "write" if write else "read"))
        if connection is not None and not (write and self._url.wait_replicas):
            command = ("EVALSHA", _digest(source), len(keys), *keys, *args)
            if connection.try_submit(command, on_reply):
                return
        evaluate()

    async def execute[T](
        self,
        slot: int,
        purpose: _Purpose,
        operation: Callable[[PipelinedConnection], Awaitable[T]],
        listener: Listener | None = None,
    ) -> T:
        """Run an operation on a slot's primary.

        A write is repeated only if the failure proves that it was not executed.

        Raises:
            BrokerUnavailable: it failed; see `was_not_executed`.
        """
        if self._url.topology != "cluster":  # one primary has all slots
            slot = next(iter(self._primaries))
        now = asyncio.get_running_loop().time
        deadline = now() + self._timeout
        reconnected = False
        pause = 0.001
        while True:
            address = self._primaries[slot]
            connection = None
            try:
                connection = self._connect(address, purpose, listener)
                if purpose == "write":
                    await connection.verify()
                return await operation(connection)
            except REDIS_ERRORS as error:
                retry = now() < deadline and not self._closed
                if isinstance(error, exceptions.MovedError):
                    self._primaries[slot] = (error.host or address[0], error.port)
                elif isinstance(error, (ConnectionError, *_DEMOTED)):
                    if isinstance(error, _DEMOTED) and connection in self._connections.values():
                        # Managed services fail over through DNS, which only a new connection sees.
                        # A late error from a replaced connection must not close its successor.
                        self._disconnect(address, describe_failure(self._url, error), demoted=True)
                    if discovery := self._handle_failure(address, error):
                        await asyncio.wait([discovery], timeout=_DISCOVERY_WAIT)
                    safe = purpose != "write" or isinstance(error, _NOT_EXECUTED)
                    retry = retry and safe and not reconnected
                    reconnected = True
                # Scripts cannot run while their keys are split between two servers, so ASK is
                # not followed. The call waits for the end of the migration.
                elif not isinstance(error, exceptions.AskError | exceptions.TryAgainError):
                    retry = False
                if not retry:
                    raise self._wrap_error(address, error) from error
            await asyncio.sleep(pause)
            pause = min(2 * pause, 0.1)

    def _connect(
        self, address: Address, purpose: _Purpose, listener: Listener | None = None
    ) -> PipelinedConnection:
        if self._closed:
            raise NotSentError("the client has stopped")
        old = self._connections.get((address, purpose))
        if old is not None and old.error is None:
            return old
        if purpose == "read":
            self.generation += 1
        sentinel = purpose == "discovery" and self._url.topology == "sentinel"
        connection = self._connections[address, purpose] = PipelinedConnection(
            # One frozen seed must leave time to ask the next.
            min(self._timeout, _DISCOVERY_TIMEOUT) if purpose == "discovery" else self._timeout,
            listener=listener,
            recovering=old is not None and old.just_timed_out,
        )
        self.spawn(connection.run(self._url, address, sentinel=sentinel))
        return connection

    def _disconnect(
        self, address: Address, reason: str = "the primary has changed", *, demoted: bool = False
    ) -> None:
        for key in [key for key in self._connections if key[0] == address]:
            connection = self._connections.pop(key)
            if demoted and key[1] == "write":  # Its refusals prove that the writes can be repeated.
                connection.close_when_answered(ConnectionError(reason))
            else:
                connection.close(ConnectionError(reason))

    def _handle_failure(self, address: Address, error: Exception) -> asyncio.Task[None] | None:
        """Log a lost or demoted primary, and return the search for its successor, if any."""
        reason = describe_failure(self._url, error)
        if (now := monotonic()) >= self._next_warning and not self._closed:
            self._next_warning = now + _WARNING_INTERVAL
            _log.warning("a call to Redis at %s:%d failed: %s", *address, reason)
        if self._url.topology == "standalone" or self._closed:
            return None
        return self._start_discovery(next_seed=True)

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

    async def _query(self, seed: Address) -> dict[int, Address]:
        connection = self._connect(seed, "discovery")
        if self._url.topology == "sentinel":
            reply = await connection.call("SENTINEL", "GET-MASTER-ADDR-BY-NAME", self._url.service)
            return (
                dict.fromkeys(self._primaries, (reply[0].decode(), int(reply[1]))) if reply else {}
            )
        primaries: dict[int, Address] = {}
        members = set(self._url.addresses)
        for first, last, *servers in await connection.call("CLUSTER", "SLOTS"):
            addresses = [(host.decode() if host else seed[0], port) for host, port, *_ in servers]
            members.update(addresses)
            primaries |= {slot: addresses[0] for slot in self._primaries if first <= slot <= last}
        if primaries and members | {seed} != set(self._seeds):
            self._seeds = deque([seed, *members - {seed}])
        return primaries

    def _update(self, primaries: dict[int, Address]) -> None:
        self._primaries |= primaries
        in_use = {address for address, purpose in self._connections if purpose != "discovery"}
        for address in in_use.difference(self._primaries.values()):
            _log.warning("Redis at %s:%d is no longer a primary", *address)
            self._disconnect(address)

    def _wrap_error(self, address: Address, error: Exception) -> BrokerUnavailable:
        """Describe a failure without server addresses, because clients see the text."""
        reason = describe_failure(self._url, error)
        if isinstance(error, exceptions.AskError | exceptions.TryAgainError):
            reason = "the hash slot is being migrated"
        elif code := re.search(r"\[Errno (\d+)\] Connect call failed", reason):
            reason = os.strerror(int(code[1]))
        elif address[0] in reason and not isinstance(error, exceptions.ResponseError):
            reason = "the connection failed or timed out"
        failure = BrokerUnavailable(f"Redis is unavailable: {reason}")
        failure.__cause__ = error
        return failure


@lru_cache(maxsize=128)
def _digest(source: str) -> str:
    return hashlib.sha1(source.encode(), usedforsecurity=False).hexdigest()
