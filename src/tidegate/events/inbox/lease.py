"""The lease inbox: claim an event, run the handler, record completion. Writes are batched."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from typing import TYPE_CHECKING, Final

from tidegate._internal.clock import monotonic
from tidegate.errors import InboxInProgress, InboxLockLost
from tidegate.events.consume.consumer import InboxUnavailable, Message
from tidegate.events.consume.job_receipt import JobReceipt
from tidegate.events.inbox.store import ABANDONED_AFTER, make_bare_id, storable
from tidegate.events.middleware.base import Middleware
from tidegate.events.model.identity import identify

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from tidegate.events.inbox.store import Claim, InboxStore
    from tidegate.events.middleware.base import Delivery, Handle
    from tidegate.events.model.envelope import Envelope
    from tidegate.events.sql.database import BackgroundDatabase
    from tidegate.events.transports.base import Frame, Receipt


_LOG: Final = logging.getLogger("tidegate.events")
_MAX_CLAIM_AGE: Final = 2.0
_ERROR_PAUSE: Final = 0.5
_CLAIM_TURNS: Final = 5
"""The turns of the event loop for which a job's completion waits for the next job's claim."""

_FIRST_WAIT: Final = 0.005
_LONGEST_WAIT: Final = 0.5


class LeaseInbox(Middleware):
    """Deduplicates for one group. One task does all writes, so cancelling a handler loses none.

    If the transport provides a `Receipt`, queued events are claimed ahead, and only the
    acknowledgement waits for the completion to be written. A `JobReceipt` claims nothing ahead.

    A lease is taken over before it expires if its renewals have stopped, and the broker has
    reclaimed the message or it has waited for that long too. The broker does not know that a
    message which the relay sent again had an owner. A consumer whose event loop is only
    blocked keeps renewing.
    """

    order = 100

    def __init__(self, database: BackgroundDatabase, store: InboxStore, group: str) -> None:
        self.group = storable(group)
        self.lock = store.create_lock()
        self._database = database
        self._store = store
        self._max_claim_age = min(_MAX_CLAIM_AGE, store.lease / 3)
        self._claims: dict[str, tuple[Claim, float]] = {}  # not used yet, with their deadlines
        self._running: set[str] = set()  # from the request for a claim until the handler returns
        # The rest is work for the next `_flush`, which also resolves the futures.
        self._wanted: dict[str, tuple[Envelope, asyncio.Future[None]]] = {}  # a handler waits
        self._lookahead: set[Callable[[], Iterable[Frame]]] = set()  # they list events to claim
        self._completing: dict[str, asyncio.Future[None]] = {}  # handled; kept until written
        self._releasing: set[str] = set()  # the handler failed, or the claim was not used
        self._reclaimed: set[str] = set()  # their owner's lease ends if its renewals have stopped
        self._claiming: set[asyncio.Future[None]] = set()  # of `_wanted`, also during its write
        self._expects_claim = False  # a job has completed, and the next one may be about to start
        self._wakeup = asyncio.Event()
        self._closed = False

    def leased(self) -> set[str]:
        """Return the ids whose leases need renewal. Safe to call from another thread."""
        return self._running.copy().union(self._completing.copy())

    async def around_handle(self, delivery: Delivery, handle: Handle) -> None:
        """Call the handler unless the group has handled the event."""
        event_id = identify(delivery.envelope)
        receipt = delivery.receipt
        if event_id in self._running:
            raise InboxInProgress(event_id, self.group)
        # A repeat of an event that was just handled only waits until its completion is written.
        if event_id not in self._completing:
            self._running.add(event_id)
            try:
                if not await self._acquire(event_id, delivery.envelope, receipt):
                    return
                try:
                    await handle(delivery)
                except BaseException:
                    self._releasing.add(event_id)
                    raise
                self._completing[event_id] = asyncio.get_running_loop().create_future()
                self._expects_claim = isinstance(receipt, JobReceipt)
            finally:
                self._running.discard(event_id)
                self._wakeup.set()
        if receipt is None:
            await asyncio.shield(self._completing[event_id])
        else:
            receipt.recorded = self._completing[event_id]

    def reclaim(self, delivery: Delivery) -> None:
        """Let the next claim take over the event's lease if its renewals have stopped."""
        self._reclaimed.add(identify(delivery.envelope))

    def end_waits(self) -> None:
        """Let no call or acknowledgement wait for the database. Completions are still written."""
        for future in self._claiming:
            if not future.done():
                future.set_exception(InboxUnavailable("the database does not respond"))
        for future in self._completing.values():
            if not future.done():
                future.set_result(None)

    def close(self) -> None:
        """Make `run` release unused claims and return."""
        self._closed = True
        self._wakeup.set()

    async def run(self) -> None:
        """Write claims, completions and releases until `close`."""
        while True:
            await self._wait_for_claim()
            self._wakeup.clear()
            self._expire_claims()
            if self._wanted or self._completing or self._releasing:
                if not await self._flush():
                    if self._closed:
                        return
                    await asyncio.sleep(_ERROR_PAUSE)
            elif self._closed:
                return
            else:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_MAX_CLAIM_AGE):
                        await self._wakeup.wait()

    async def _wait_for_claim(self) -> None:
        """Give the next job the time to ask for its claim, which then shares the commit."""
        for _ in range(_CLAIM_TURNS):
            if self._wanted or not self._expects_claim:
                break
            await asyncio.sleep(0)
        self._expects_claim = False

    async def _acquire(self, event_id: str, envelope: Envelope, receipt: Receipt | None) -> bool:
        claim, deadline = self._claims.pop(event_id, ("busy", 0.0))
        is_claimed_ahead = monotonic() < deadline  # an older result cannot be trusted
        # A stream's consumer in this group may have claimed a job's event ahead. The job still
        # waits for a write, which stores the completion of its key's previous job.
        if not is_claimed_ahead or isinstance(receipt, JobReceipt):
            if receipt is not None:
                self._lookahead.add(receipt.upcoming)
            if _is_reclaimed(receipt):
                self._reclaimed.add(event_id)
            written = asyncio.get_running_loop().create_future()
            self._wanted[event_id] = envelope, written
            self._wakeup.set()
            self._claiming.add(written)
            try:
                await written
            finally:
                self._claiming.remove(written)
            claim, _ = self._claims.pop(event_id, ("busy", 0.0))
        if claim == "busy":
            if isinstance(receipt, Message):
                receipt.leased_since = min(receipt.leased_since, monotonic())
            raise InboxInProgress(event_id, self.group)
        return claim == "acquired"

    def _expire_claims(self) -> None:
        now = monotonic()
        for event_id, (claim, deadline) in list(self._claims.items()):
            if (self._closed or deadline <= now) and event_id not in self._running:
                del self._claims[event_id]
                if claim == "acquired":
                    self._releasing.add(event_id)

    async def _flush(self) -> bool:
        wanted = self._wanted
        self._wanted = {}
        released = self._releasing
        self._releasing = set()  # if this write fails, they expire
        completed = list(self._completing)
        reclaimed = self._reclaimed
        self._reclaimed = set()
        queued = {
            identify(frame.envelope): frame for upcoming in self._lookahead for frame in upcoming()
        }
        ahead = queued.keys() - self.leased()
        reclaimed.update(event_id for event_id in ahead if _is_reclaimed(queued[event_id].receipt))
        self._lookahead.clear()
        envelopes = {event_id: queued[event_id].envelope for event_id in ahead}
        envelopes |= {event_id: envelope for event_id, (envelope, _) in wanted.items()}
        waiters = [future for _, future in wanted.values()]
        claimed = {
            event_id: make_bare_id(envelope)
            for event_id, envelope in envelopes.items()
            if event_id not in self._claims
        }
        deadline = monotonic() + self._max_claim_age
        try:
            write = self._write(released, completed, claimed, reclaimed & claimed.keys())
            claims = await self._database.run(write)
        except Exception as error:  # noqa: BLE001 - completions are written again
            for future in waiters:
                if not future.done():
                    future.set_exception(InboxUnavailable(str(error)))
            return False
        self._claims.update((event_id, (claim, deadline)) for event_id, claim in claims.items())
        for future in (*waiters, *map(self._completing.pop, completed)):
            if not future.done():
                future.set_result(None)
        return True

    async def _write(
        self, released: set[str], completed: list[str], claimed: dict[str, str], reclaimed: set[str]
    ) -> dict[str, Claim]:
        """Write one batch. ``claimed`` has the bare id by identity."""
        store = self._store
        owner = (self.group, self.lock)
        dialect = self._database.dialect
        acquired: dict[str, Claim] = dict.fromkeys(claimed, "acquired")
        can_upsert = bool(completed or claimed) and not (released or reclaimed)
        can_upsert &= claimed.keys().isdisjoint(completed)  # an upsert writes a row only once
        if can_upsert and dialect == "postgresql":
            written = await store.upsert_on_postgres(*owner, completed, claimed)
            completed = [event_id for event_id in completed if event_id not in written]
            claimed = {event_id: claimed[event_id] for event_id in claimed.keys() - written}
            if not (completed or claimed):
                return acquired
        async with self._database.begin() as connection:
            if can_upsert and dialect == "sqlite":
                upsert = store.upsert_on_sqlite
                if await connection.run_sync(upsert, *owner, completed, claimed):
                    return acquired
            if released:
                await connection.run_sync(store.release, *owner, released)
            if completed:
                for event_id in await connection.run_sync(store.complete, *owner, completed):
                    _LOG.warning("%s; it may run twice", InboxLockLost(event_id, self.group))
            if reclaimed:
                leases = reclaimed | {claimed[event_id] for event_id in reclaimed}
                await connection.run_sync(store.release_abandoned, self.group, leases)
            if not claimed:
                return acquired
            found = await connection.run_sync(store.read_bare, self.group, claimed.values())
            claims = {event_id: found[bare] for event_id, bare in claimed.items() if bare in found}
            if others := claimed.keys() - claims.keys():
                claims |= await connection.run_sync(store.claim, *owner, others)
            return acquired | claims


class WaitingInbox(Middleware):
    """Waits inside the attempt while another call has the event's lease.

    `LeaseInbox` would raise `InboxInProgress`. A memory queue would then give the event up, and a
    job would return to its table, where it no longer counts as the possible cause of a crash.

    The wait ends with the other call, or once that call's process has stopped renewing the lease.
    """

    order = LeaseInbox.order

    def __init__(self, inbox: LeaseInbox) -> None:
        self._inbox = inbox

    async def around_handle(self, delivery: Delivery, handle: Handle) -> None:
        """Call the handler unless the group has handled the event."""
        pause = _FIRST_WAIT
        while True:
            try:
                return await self._inbox.around_handle(delivery, handle)
            except InboxInProgress:
                await asyncio.sleep(pause)
            pause = min(2 * pause, _LONGEST_WAIT)
            self._inbox.reclaim(delivery)


def _is_reclaimed(receipt: Receipt | None) -> bool:
    return isinstance(receipt, Message) and (
        receipt.reclaimed or monotonic() > receipt.leased_since + ABANDONED_AFTER
    )
