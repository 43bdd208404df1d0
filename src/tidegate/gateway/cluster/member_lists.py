"""Reads pages of members, with few reads when a whole room asks at once."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from tidegate._internal.tasks import TaskOwner
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.cluster.base import PresencePage

if TYPE_CHECKING:
    from tidegate.gateway.cluster.base import PresenceStore


_MAX_READS: Final = 32
"""How many reads a publish can find ahead of it, unless the store sets ``max_page_reads``."""

_WAIT_SECONDS: Final = 15.0

_Request = tuple[str, str, int]


class MemberLists(TaskOwner):
    """Equal requests share the next read. They never join a running one, which may be stale."""

    def __init__(self, store: PresenceStore) -> None:
        super().__init__("tidegate member list")
        self._store = store
        self._turns = asyncio.Semaphore(getattr(store, "max_page_reads", _MAX_READS))
        # One reply per caller. A request is listed for as long as a task serves it.
        self._replies: dict[_Request, set[asyncio.Future[PresencePage]]] = {}

    async def read(self, group: str, after: str, limit: int) -> PresencePage:
        """See `PresenceStore.page`. The caller may change the result."""
        request = group, after, limit
        reply: asyncio.Future[PresencePage] = asyncio.get_running_loop().create_future()
        is_served = request in self._replies
        replies = self._replies.setdefault(request, set())
        replies.add(reply)
        if not is_served:
            self.spawn(self._serve(request))
        try:
            async with asyncio.timeout(_WAIT_SECONDS):
                page = await reply
        except TimeoutError:
            problem = f"the broker did not list the members within {_WAIT_SECONDS:g} s; retry later"
            raise BrokerUnavailable(problem) from None
        finally:
            replies.discard(reply)
        return PresencePage(list(page.members), page.count, page.users, page.next)

    async def close(self) -> None:
        """Fail all requests."""
        for request in self._replies:
            for reply in self._list_waiting(request):
                reply.set_exception(BrokerUnavailable("the gateway has stopped"))
        await self.cancel_tasks()

    def _list_waiting(self, request: _Request) -> list[asyncio.Future[PresencePage]]:
        return [reply for reply in self._replies[request] if not reply.done()]

    async def _serve(self, request: _Request) -> None:
        try:
            while self._list_waiting(request):
                async with self._turns:
                    await self._read_once(request)
        finally:
            del self._replies[request]

    async def _read_once(self, request: _Request) -> None:
        if not (batch := self._list_waiting(request)):
            return  # its callers have left while it waited for its turn
        try:
            page = await self._store.page(*request)
        except Exception as error:  # noqa: BLE001 - raised in the callers
            for reply in batch:
                if not reply.done():
                    reply.set_exception(error)
        else:
            for reply in batch:
                if not reply.done():
                    reply.set_result(page)
