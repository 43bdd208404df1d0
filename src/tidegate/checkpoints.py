"""Checkpoints: how a writer detects that a store has lost writes that it acknowledged.

A store keeps one value per writer (the ``source``) and partition beside its events, so a failover
or restore rewinds both together. Each append names the value that it expects and the next one.
"""

from __future__ import annotations

import math
import secrets
import zlib
from abc import ABC, abstractmethod
from collections.abc import Sequence  # noqa: TC003 - msgspec reads the annotations
from typing import TYPE_CHECKING, Final

import msgspec

from tidegate.errors import BrokerUnavailable

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

__all__ = ["Append", "ChannelNames", "Checkpoint", "CheckpointStore"]

MAX_CHECKPOINT: Final = 16_384
"""The most characters in a checkpoint's value."""

LOG_SOURCE: Final = "log"
"""Starts the source of a reader of a SQLite database's log; see `LogStore`."""


class Checkpoint(msgspec.Struct, frozen=True):
    """A writer's progress in one partition.

    Attributes:
        store: a random id that the partition gets when any process first opens or reads it. It
            survives restarts, failovers and restores, and changes when the partition is emptied.
        value: the writer's last value, in visible ASCII; empty before its first append.
    """

    store: str
    value: str = ""

    @property
    def completed(self) -> str:
        """The value of the last append that was stored whole."""
        return self.value.partition("~")[0]

    def intermediate(self) -> Checkpoint:
        """Return a unique checkpoint that links the chunks of an append that has to be split."""
        return Checkpoint(self.store, f"{self.completed}~{secrets.token_hex(8)}")


class Append[ItemT](msgspec.Struct, frozen=True):
    """Items for one partition.

    Without ``expected``, no checkpoint is compared or written, and ``partition`` is ignored: each
    item goes to its channel's partition.
    """

    items: Sequence[ItemT]
    partition: int = 0
    expected: Checkpoint | None = None
    value: str = ""


class ChannelNames(msgspec.Struct, frozen=True):
    """A page of a store's channels. ``cursor`` leads to the next page, and is empty on the last."""

    names: list[str]
    cursor: str = ""

    @classmethod
    def from_sorted(cls, names: list[str]) -> ChannelNames:
        """Return a page of a listing that continues after a name, and ends with an empty page."""
        return cls(names, names[-1] if names else "")


class CheckpointStore[ItemT, ResultT](ABC):
    """A broker or transport that keeps checkpoints. Inheriting from this class opts in."""

    @abstractmethod
    async def read_checkpoints(self, source: str) -> list[Checkpoint | None]:
        """Read each partition's checkpoint from its primary.

        An unreachable partition gives ``None`` within two seconds; if all are unreachable, this
        raises. An empty list means that the store keeps no checkpoints. ``source`` is 1 to 64
        characters of ``a-z``, ``0-9`` and ``-``.
        """

    @abstractmethod
    async def append(self, source: str, appends: Sequence[Append[ItemT]]) -> list[list[ResultT]]:
        """Store items in order, and return a result for each item of each append.

        - Appends are for different partitions, run concurrently and fail independently. One
          without items only compares and sets the checkpoint.
        - No item is stored unless the partition's checkpoint is ``expected``. A mismatch fails the
          items as an outage does, and the writer reads the checkpoints again.
        - After an item fails, later items of its channel (in event streams: its key) fail too.
        - The checkpoint becomes ``value`` only if all items are stored. If all results are
          successes, it has, and every copy of the store with that checkpoint has the items.
        """

    async def list_channels(self, cursor: str) -> ChannelNames:  # noqa: ARG002
        """Return a page of channels, the first for an empty cursor. A name may be repeated.

        After a restore of its database, a relay stores a gap in each. So the pages must have every
        channel that has an epoch during the whole listing.
        """
        raise BrokerUnavailable(f"{type(self).__name__} does not implement list_channels()")


class LogStore(ABC):
    """A history file into which any of its processes copies the log of a SQLite database.

    An append from a log's source expects the result of `build_log_checkpoint`.

    Attributes:
        path: the file.
        pollers: the thread that polls this file also calls these, and so sets its pace by them.
            Each returns the seconds until its next call.
    """

    path: Path
    pollers: list[Callable[[], float]]

    @abstractmethod
    async def read_all_checkpoints(self) -> dict[str, str]:
        """Return the values by source. The empty source has the store id."""

    async def measure_age(self) -> float:
        """Return the seconds for which the history has recorded events; by default for ever."""
        return math.inf

    @abstractmethod
    async def restart_history(self, source: str, expected: Checkpoint, value: str) -> bool:
        """Delete all channels and set a checkpoint, and return false if it was not ``expected``.

        Revocations and the checkpoints of other logs remain.
        """


def build_log_checkpoint(values: Mapping[str, str], source: str) -> Checkpoint:
    """Return a log's checkpoint. Its store id also changes when a relay appends.

    So a reader's append fails if a relay has overtaken it since it read the database.
    """
    others = sorted(item for item in values.items() if not item[0].startswith(LOG_SOURCE))
    return Checkpoint(f"{zlib.crc32(repr(others).encode()):x}", values.get(source, ""))


def partition_of(channel: str, count: int) -> int:
    """Return a channel's partition. Event streams have only one."""
    return zlib.crc32(channel.encode()) % count
