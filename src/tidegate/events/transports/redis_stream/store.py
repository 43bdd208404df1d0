"""The transport's Redis connection, key names and Lua scripts."""

from __future__ import annotations

import asyncio
import hashlib
import re
import secrets
from contextlib import contextmanager
from functools import cache
from importlib.resources import files
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

from redis.exceptions import NoScriptError, OutOfMemoryError

from tidegate.backends.redis import REDIS_ERRORS, check_server, create_client
from tidegate.checkpoints import Checkpoint
from tidegate.errors import BrokerUnavailable, BusStopped, InvalidConfig, TransportUnavailable

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from redis.asyncio import Redis

    from tidegate.backends.redis import RedisUrl
    from tidegate.config.events import RedisStreamTransportConfig
    from tidegate.events.envelope import Envelope

__all__ = ["Store"]

_FORMAT: Final = b"1"
_TIMEOUT: Final = 5.0
_MAX_CONCURRENT_SCRIPTS: Final = 32


class Store:
    """Runs commands and raises `TransportUnavailable` if they fail.

    Attributes:
        registry: the key of the set of all stream keys.
        dead_letters: the key of the stream of dead letters and quarantined entries.
        checkpoints: the key of a hash with the store id in ``:store``, and each source's value.
    """

    def __init__(self, url: RedisUrl, config: RedisStreamTransportConfig) -> None:
        self.url = url
        self.config = config
        self._prefix = config.stream_prefix
        if url.topology == "cluster" and not re.match(r"[^{]*\{[^}]+\}", self._prefix):
            self._prefix = f"{{{self._prefix}}}"  # scripts need all their keys in one slot
        # Event types contain no colon, so these cannot collide with a stream.
        self.registry = f"{self._prefix}:streams"
        self.dead_letters = f"{self._prefix}:dead"
        self.checkpoints = f"{self._prefix}:checkpoints"
        self._client: Redis | None = None

    async def open(self) -> None:
        """Connect, and check the server and the format of the stored data."""
        try:
            await check_server(self.url, connect_timeout=self.config.setup_timeout)
        except BrokerUnavailable as error:
            raise TransportUnavailable(str(error)) from None
        self._client = create_client(self.url, timeout=self.config.block_timeout + _TIMEOUT)
        self._slots = asyncio.Semaphore(_MAX_CONCURRENT_SCRIPTS)
        key = f"{self._prefix}:format"
        with self.client() as client:
            found = await client.get(key)
            if found is None:
                await client.set(key, _FORMAT, nx=True)
        if found not in (None, _FORMAT):
            raise InvalidConfig(
                f"The event streams in {self.url} have format {found!r}, but this release supports "
                f"{_FORMAT!r}. Upgrade Tidegate, or use another stream_prefix."
            )
        await self.read_checkpoint("start")  # a backup without a store id would look empty

    async def close(self) -> None:
        """Close all connections."""
        client, self._client = self._client, None
        if client is not None:
            await client.aclose()

    @contextmanager
    def client(self) -> Iterator[Any]:
        """Yield the client and translate its errors."""
        if self._client is None:
            raise BusStopped
        try:
            yield self._client
        except REDIS_ERRORS as error:
            reason = str(error).partition(" script: ")[0] or type(error).__name__
            reason = "OOM " * isinstance(error, OutOfMemoryError) + reason
            raise TransportUnavailable(f"Cannot use Redis at {self.url}: {reason}") from error

    async def run(self, script: str, keys: Sequence[str], *args: str | bytes | int) -> Any:
        """Run a script from the ``lua`` directory."""
        source, digest = _load_script(script)
        with self.client() as client:
            async with self._slots:
                try:
                    return await client.evalsha(digest, len(keys), *keys, *args)
                except NoScriptError:
                    return await client.eval(source, len(keys), *keys, *args)

    async def read_checkpoint(self, source: str) -> Checkpoint:
        """Return a writer's checkpoint, creating the store id if it is missing."""
        store, value = await self.run(
            "checkpoint", [self.checkpoints], source, secrets.token_hex(8)
        )
        return Checkpoint(store.decode(), value.decode())

    async def list_streams(self) -> list[str]:
        """Return the keys of all streams that were published or subscribed to."""
        with self.client() as client:
            return sorted(key.decode() for key in await client.smembers(self.registry))

    def stream_key(self, event_type: str, partition: int) -> str:
        """Return the key of one partition of an event type."""
        return f"{self._prefix}{event_type}:{partition}" if partition else self._prefix + event_type

    def stream_for(self, envelope: Envelope) -> str:
        """Return the key of the stream that an event belongs in."""
        partition = crc32((envelope.key or envelope.id).encode()) % self.config.partitions
        return self.stream_key(envelope.type, partition)

    def parse_key(self, stream: str) -> tuple[str, int]:
        """Return a stream's event type and partition."""
        event_type, _, partition = stream.removeprefix(self._prefix).partition(":")
        return event_type, int(partition or 0)


@cache
def _load_script(name: str) -> tuple[bytes, str]:
    folder = files(__package__) / "lua"
    # Either header makes a replica refuse the script. Consumers must be able to drain a full Redis.
    source = b"#!lua\n" if name == "append" else b"#!lua flags=allow-oom\n"
    source += (folder / "common.lua").read_bytes() + (folder / f"{name}.lua").read_bytes()
    return source, hashlib.sha1(source, usedforsecurity=False).hexdigest()
