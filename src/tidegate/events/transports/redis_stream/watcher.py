"""One blocking read for all subscriptions of a transport.

It delivers nothing, and only tells idle readers when to poll. A reader with a backlog is not
watched.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, NamedTuple

from tidegate._internal.tasks import TaskOwner
from tidegate.errors import BusStopped, TransportUnavailable

if TYPE_CHECKING:
    from tidegate.events.transports.redis_stream.reader import GroupReader
    from tidegate.events.transports.redis_stream.store import RedisStreamStore


_ERROR_PAUSE: Final = 0.25


class _Waiter(NamedTuple):
    tail: bytes  # the last id that the reader has read
    wakeup: asyncio.Event  # of its subscription


class StreamWatcher(TaskOwner):
    """Waits for new entries on one connection, whatever the number of readers."""

    def __init__(self, store: RedisStreamStore) -> None:
        super().__init__("tidegate stream watch")
        self._store = store
        self._waiters: dict[GroupReader, _Waiter] = {}
        self._starts: dict[str, bytes] = {}  # by stream, the id after which the read starts
        self._read_number = 0
        self._can_interrupt = False  # a read is under way, and nobody has asked to end it
        self._reading: asyncio.Task[None] | None = None  # runs while there are waiters

    def watch(self, reader: GroupReader, wakeup: asyncio.Event) -> None:
        """Clear the reader's ``tail`` and set ``wakeup`` once its stream may have new entries."""
        if reader.tail is None or not reader.assigned:
            self.forget(reader)
            return
        self._waiters[reader] = _Waiter(reader.tail, wakeup)
        if self._reading is None or self._reading.done():
            self._reading = self.spawn(self._read())
        elif self._can_interrupt and not self._covers(reader.stream, reader.tail):
            self._can_interrupt = False
            self.spawn(self._interrupt(self._read_number))

    def forget(self, reader: GroupReader) -> None:
        """Undo `watch`."""
        self._waiters.pop(reader, None)

    def _covers(self, stream: str, tail: bytes) -> bool:
        return stream in self._starts and not _precedes(tail, self._starts[stream])

    async def _read(self) -> None:
        while self._waiters:
            self._starts |= self._find_oldest_tails()
            self._read_number += 1
            self._can_interrupt = True
            try:
                found = await self._store.wait_for_entries(self._starts, self._read_number)
            except TransportUnavailable, BusStopped:
                # One key of the wrong type fails the whole read. The poll of its reader fails too,
                # which leaves that reader without a tail, and so out of the next read.
                self._starts.clear()
                await self._fall_back_to_polling()
            else:
                self._wake_readers_behind(found)
            self._can_interrupt = False

    def _find_oldest_tails(self) -> dict[str, bytes]:
        tails: dict[str, bytes] = {}
        for reader, waiter in self._waiters.items():
            if reader.stream not in tails or _precedes(waiter.tail, tails[reader.stream]):
                tails[reader.stream] = waiter.tail
        return tails

    def _wake_readers_behind(self, found: dict[str, bytes]) -> None:
        # A woken reader usually returns with the found id as its tail. Its stream stays in the
        # read, which then needs no interruption. It leaves with an entry that nobody waits for.
        for stream in found:
            self._starts.pop(stream, None)
        for reader, waiter in list(self._waiters.items()):
            if reader.stream in found and _precedes(waiter.tail, found[reader.stream]):
                self._starts[reader.stream] = found[reader.stream]
                self._wake(reader)

    async def _interrupt(self, read_number: int) -> None:
        try:
            await self._store.end_wait(read_number)
        except TransportUnavailable, BusStopped:
            await self._fall_back_to_polling()
            self._can_interrupt = True

    async def _fall_back_to_polling(self) -> None:
        await asyncio.sleep(_ERROR_PAUSE)
        for reader in list(self._waiters):
            self._wake(reader)

    def _wake(self, reader: GroupReader) -> None:
        reader.tail = None
        self._waiters.pop(reader).wakeup.set()


def _precedes(first: bytes, second: bytes) -> bool:
    """Compare entry ids by their numbers."""
    if first == second:
        return False
    return list(map(int, first.split(b"-"))) < list(map(int, second.split(b"-")))
