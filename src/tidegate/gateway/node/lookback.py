"""The reauthorizations from before a node subscribed to a channel, read once for all requests.

The ring receives every later event, and notes it in `Reauthorizations` if it reauthorizes or is
lost. So the search starts at the head of the subscribe, however many events have followed it.

The events up to that head never change, but they can leave the history. The search therefore
follows each event's ``prev``, and makes no claim about the time before a missing event.
"""

from __future__ import annotations

import asyncio
import math
from typing import TYPE_CHECKING, Final, NamedTuple

from tidegate.errors import BrokerUnavailable
from tidegate.gateway.node.reader import CALL_SECONDS
from tidegate.gateway.publish.publishing import read_publish_time
from tidegate.gateway.publish.reauthorization import read_request_id, reauthorizes
from tidegate.gateway.wire.gaps import GAP
from tidegate.gateway.wire.position import make_position, number_of

if TYPE_CHECKING:
    from tidegate.gateway.brokers.base import HistoryPage, Publication
    from tidegate.gateway.node.reader import ReaderHost

_MAX_EVENTS: Final = 256


class PastMark(NamedTuple):
    """A reauthorization or a gap mark.

    Attributes:
        published_ms: its Unix time.
        oldest_ms: the earliest time among it and the later events, whose clocks may differ.
        request_id: its `REQUEST_ID`, or ``""``.
    """

    published_ms: int
    oldest_ms: float
    request_id: str


class Lookback:
    """A summary of a channel's events up to the position ``head``. It grows backwards on demand.

    Attributes:
        marks: those among the events read, newest first. Events without a time are ignored.
        oldest_ms: the earliest Unix time among the events read.
        is_complete: the history has no event to hide before these.
        is_overtaken: at the last read, the broker's head was no longer ``head``.
    """

    __slots__ = (
        "_has_history",
        "_head",
        "_host",
        "_name",
        "_next",
        "_reading",
        "_room",
        "is_complete",
        "is_overtaken",
        "marks",
        "oldest_ms",
    )

    def __init__(self, name: str, host: ReaderHost, head: str, *, has_history: bool) -> None:
        self.marks: tuple[PastMark, ...] = ()
        self.oldest_ms = math.inf
        self.is_complete = not head
        self.is_overtaken = False
        self._name = name  # not the channel, which a cycle would keep until a garbage collection
        self._has_history = has_history
        self._host = host
        self._head = head
        self._next = head  # the position of the newest unread event
        self._room = _MAX_EVENTS if head else 0  # the events left to read; 0 ends the search
        self._reading: asyncio.Task[None] | None = None  # `_read` clears it as it ends

    async def reach(self, since_ms: int) -> None:
        """Read back to an event from before this Unix time, or as far as is possible and useful.

        Raises:
            BrokerUnavailable: two reads have failed. The next call repeats them.
        """
        has_failed = False  # one failure would otherwise refuse everyone who shares the read
        while self._room and self.oldest_ms >= since_ms:
            room = self._room
            if self._reading is None:  # in a task, because any one request may be cancelled
                self._reading = self._host.start_task(self._read, f"search of {self._name}")
            await asyncio.wait([self._reading])
            if self._room == room:
                if has_failed:
                    raise BrokerUnavailable("cannot read the channel's history")
                has_failed = True

    async def _read(self) -> None:
        limit = 1 if self._next == self._head else self._room  # the newest is usually old enough
        bound = make_position(number_of(self._next) + 1, bytes(4))  # exclusive
        try:
            async with asyncio.timeout(CALL_SECONDS):
                page = await self._host.broker.history(
                    self._name, after=bound, limit=limit, newest_first=True
                )
        except BrokerUnavailable, TimeoutError:
            return  # `reach` reports it
        finally:
            self._reading = None
        self._add_page(page)

    def _add_page(self, page: HistoryPage) -> None:
        self.is_overtaken = page.head.position != self._head
        if not page.publications:
            # Unless later events have pushed the head out, it has expired or was never stored.
            is_empty = self._next == self._head and not self.is_overtaken
            self.is_complete = is_empty or not self._has_history
            self._room = 0
            return
        for event in page.publications:
            if event.position != self._next:  # the history has a hole, or was rolled back
                self._room = 0
                return
            self._add_event(event)
            if not self._room:
                break
        self.is_complete = not self._next
        if self.is_complete or page.complete:
            self._room = 0

    def _add_event(self, event: Publication) -> None:
        self._next = event.prev
        self._room -= 1
        if (published_ms := read_publish_time(event)) is None:
            return
        self.oldest_ms = min(self.oldest_ms, published_ms)
        if event.type == GAP:
            self._add_mark(PastMark(published_ms, self.oldest_ms, ""))
        elif reauthorizes(event):
            self._add_mark(PastMark(published_ms, self.oldest_ms, read_request_id(event)))

    def _add_mark(self, mark: PastMark) -> None:
        self.marks += (mark,)
        now_ms = self._host.now_ms()
        owners = {found.request_id for found in self.marks if found.published_ms <= now_ms}
        if "" in owners or len(owners) > 1:
            self._room = 0  # no request owns them all, so they end every earlier one
