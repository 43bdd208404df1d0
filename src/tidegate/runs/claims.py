"""Decides whether a start creates a run or returns an existing one, and which run it stops.

Each decision is a compare-and-swap of a pointer, so concurrent starts on any nodes agree.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple
from uuid import UUID

from msgspec.structs import replace as replace_fields

from tidegate.errors import BrokerUnavailable, RunFailed
from tidegate.runs.log import HEARTBEAT, Pointer, Remembered, broker_timeout, hash_request_id

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Sequence

    from tidegate.runs.log import RunLog, StoredRun


User = str | int | UUID | None
"""The owner of a run. All callers that pass ``None`` share one set of keys."""

ALREADY_ANSWERED: Final = "already_answered"

_MAX_REMEMBERED: Final = 64
_PROCESS_FAILURES: Final = ("producer_lost", "shutdown")


@dataclass(frozen=True, slots=True)
class StartRules:
    """What an adapter knows about a run's place in its conversation.

    Attributes:
        thread: a second key, which all runs of the conversation share. The new run becomes its
            latest run, and stops the previous one. Requires ``replace=False``.
        approvals: ids of the decisions that the run carries out. If an earlier run of the thread or
            key has one of them, that run is returned instead.
        asked_by: the id of the run that asked for these decisions. It may have reused their ids, so
            only the runs after it count.
        restart: with ``replace=False``, start again if the key's run ended with its process.
    """

    thread: str | None = None
    approvals: Sequence[str] = ()
    asked_by: str | None = None
    restart: bool = False


class Claim:
    """One call of `Runs.start`.

    Args:
        log: where runs are stored.
        channel: the key's pointer channel.
        pointer: describes the new run.
        rules: see `StartRules`.
        thread_channel: the pointer channel of ``rules.thread``.
        check_capacity: raises `RunRefused` if this node cannot start a run.
        stop: stops the run in a channel.

    Attributes:
        pointer: describes the new run.
        stopped: the new run must end at once, without reading its source.
        outdated: its thread has moved on, so its messages must not be saved.
        predecessor: the channel of the thread's previous run, if that may still write or save.
    """

    def __init__(
        self,
        log: RunLog,
        channel: str,
        pointer: Pointer,
        *,
        rules: StartRules,
        thread_channel: str | None,
        check_capacity: Callable[[], None],
        stop: Callable[[str], Awaitable[object]],
    ) -> None:
        self._log = log
        self._channel = channel
        self.pointer = pointer
        self._records = pointer.locate(channel)  # the channel of the new run's events
        self._rules = rules
        self._approvals = [hash_request_id(approval) for approval in rules.approvals]
        self._thread_channel = thread_channel
        self._check_capacity = check_capacity
        self._stop = stop
        self.stopped = False
        self.outdated = False
        self.predecessor: str | None = None

    async def acquire(self, *, replace: bool) -> StoredRun | None:
        """Make the new run the latest. If an existing run serves the request, return that.

        Raises:
            RunFailed: `ALREADY_ANSWERED`, if the run that has the approvals has expired.
        """
        if (existing := await self._acquire_key(replace=replace)) is not None:
            return existing
        if self._thread_channel is None:
            return None
        try:
            existing = await self._acquire_thread(self._thread_channel)
        except BaseException:
            self._withdraw_later()
            raise
        if existing is not None:
            await self._withdraw()
            await self._redirect_key(existing)
        return existing

    async def _acquire_key(self, *, replace: bool) -> StoredRun | None:
        """Point the key at the new run, or return an existing run. Retries after a lost race."""
        log = self._log
        while True:
            latest, revision = await log.read_pointer(self._channel)
            previous = await log.find(self._channel, latest, verify=not replace)
            if previous is not None and not replace and not await self._may_restart(previous):
                return previous
            pointer = self.pointer
            if self._thread_channel is None:
                # With a thread, `_acquire_thread` checks and remembers the approvals instead.
                if (approved := await self._find_approved(self._channel, latest)) is not None:
                    return approved
                pointer = self._remember(pointer, latest, self._approvals)
            self._check_capacity()
            stops = self._split_stops(latest)
            self.stopped = bool(stops.own)
            pointer = _inherit(pointer, latest, stops)
            is_running = previous is not None and previous.state.status == "running"
            # The user stopped this question, and then asked the question that is running.
            is_overtaken = is_running and any(name in latest.overtaken for name in stops.own)
            if previous is not None and is_running and not is_overtaken:
                await self._stop(previous.channel)
            # Write record 0 first, so that the pointer never leads to an empty channel.
            await log.append(log.encode(self._records, 0, HEARTBEAT))
            if is_overtaken:
                return None  # The running question stays the key's latest run.
            try:
                if await log.swap_pointer(self._channel, revision, pointer):
                    self.pointer = replace_fields(self.pointer, previous_id=pointer.previous_id)
                    return None
            except asyncio.CancelledError, BrokerUnavailable:
                # The swap may still happen, and a retry must not attach to a run with no producer.
                self._withdraw_later()
                raise

    async def _acquire_thread(self, thread: str) -> StoredRun | None:
        """Point the thread at the new run, or return the run that has one of its approvals."""
        log = self._log
        key_id = hash_request_id(self._channel)
        while True:
            latest, revision = await log.read_pointer(thread)
            if (approved := await self._find_approved(thread, latest)) is not None:
                return approved
            previous = await log.find(thread, latest, verify=False)
            if previous is not None and previous.state.status == "running":
                # A run that was stopped in a queue may be older than the running one.
                if self.stopped or await self._is_repeated(latest, key_id):
                    self.outdated = True
                    self.stopped = True
                    return None
                await self._stop(previous.channel)
            if previous is not None and previous.may_still_write:
                self.predecessor = previous.channel
            pointer = replace_fields(
                self._remember(self.pointer, latest, [key_id, *self._approvals]),
                key_channel=self._channel,
                previous_id=latest.id or None,
            )
            if dropped := set(latest.remembered) - set(pointer.remembered):
                await log.archive(thread, list(dropped))
            if await log.swap_pointer(thread, revision, pointer):
                return None

    def _split_stops(self, latest: Pointer) -> _Stops:
        now = self._log.gateway.node.now_ms()
        own = []
        others = []
        for name, expiry in latest.early_stops:
            if expiry <= now:
                continue
            if name is None or name in self.pointer.request_ids:
                own.append(name)
            else:
                others.append((name, expiry))
        return _Stops(own, tuple(others))

    async def _may_restart(self, previous: StoredRun) -> bool:
        """Return whether the key's run died with its process, and may safely be repeated."""
        if not self._rules.restart or previous.state.code not in _PROCESS_FAILURES:
            return False
        if self._approvals:
            return False  # The tool may have run.
        if self._thread_channel is None:
            return True
        latest, _ = await self._log.read_pointer(self._thread_channel)
        has_thread_moved_on = bool(latest.id) and latest.id != previous.pointer.id
        return not has_thread_moved_on

    async def _is_repeated(self, latest: Pointer, key_id: str) -> bool:
        """Return whether the thread had a run of this key, which has since expired."""
        for entry in latest.remembered:
            if entry.name == key_id and not await self._log.was_withdrawn(entry.locate()):
                return True
        return False

    async def _find_approved(self, channel: str, latest: Pointer) -> StoredRun | None:
        """Return the newest run that has one of the approvals."""
        for entry in reversed(latest.remembered):
            if entry.run_id == self._rules.asked_by:
                break  # See `StartRules.asked_by`.
            if entry.name not in self._approvals or await self._log.was_withdrawn(entry.locate()):
                continue
            pointer = latest
            if entry.run_id != latest.id:
                pointer = Pointer(entry.run_id, key_channel=entry.key_channel)
            if (approved := await self._log.find(channel, pointer, verify=True)) is None:
                error = "this approval has already been answered; reload the messages"
                raise RunFailed(ALREADY_ANSWERED, error)
            return approved
        return None

    def _remember(self, pointer: Pointer, latest: Pointer, names: Collection[str]) -> Pointer:
        added = [Remembered(name, self._channel, pointer.id) for name in names]
        remembered = (*latest.remembered, *added)
        return replace_fields(pointer, remembered=remembered[-_MAX_REMEMBERED:])

    async def _redirect_key(self, existing: StoredRun) -> None:
        """Let the client resume and stop the existing run under the key that it chose."""
        latest, revision = await self._log.read_pointer(self._channel)
        if latest.id == self.pointer.id:
            pointer = replace_fields(existing.pointer, remembered=())
            await self._log.swap_pointer(self._channel, revision, pointer)

    def _withdraw_later(self) -> None:
        self._log.gateway.node.start_task(self._withdraw, "run withdrawal")

    async def _withdraw(self) -> None:
        """End the new run, which will get no producer. Lookups then ignore it."""
        with suppress(BrokerUnavailable):
            async with broker_timeout():
                await self._log.end(self._records, RunFailed("refused", "the run did not start"))


class _Stops(NamedTuple):
    """A key's unexpired early stops.

    Attributes:
        own: the request ids of the stops that apply to the new run. ``None`` applies to any run.
        others: the remaining stops, as in `Pointer.early_stops`.
    """

    own: list[str | None]
    others: tuple[tuple[str | None, int], ...]


def _inherit(pointer: Pointer, latest: Pointer, stops: _Stops) -> Pointer:
    """Return the new run's pointer with what it must carry over from the key's latest pointer."""
    return replace_fields(
        pointer,
        early_stops=stops.others,
        overtaken=tuple(name for name, _ in stops.others if name is not None),
        discarded=latest.discarded,
        previous_id=latest.id or latest.discarded or None,
    )
