"""The byte budget shared by all event history that a process keeps in memory."""

from __future__ import annotations

import asyncio
import logging
import math
import threading
from contextlib import suppress
from typing import Final, Protocol, cast
from weakref import ref

from tidegate._internal.clock import monotonic
from tidegate.channel.options import checked_integer

_log = logging.getLogger("tidegate.channel")

DEFAULT_HISTORY_BYTES: Final = 256 * 1024 * 1024
_WARNING_SECONDS: Final = 60.0
_SPARE_BYTES: Final = 64 * 1024
"""The most that a trim asks for beyond the excess, so that not every event causes one."""


class MemoryUser(Protocol):
    """A hashable, weakly referenceable object that counts against a budget."""

    @property
    def retained_bytes(self) -> int:
        """Estimated memory in use. Read from any thread."""


class History(MemoryUser, Protocol):
    """Retained events that a budget can trim."""

    def trim(self, max_bytes: int) -> None:
        """Drop the oldest events until at most `max_bytes` remain."""


class _Account(ref[MemoryUser]):
    """A weak reference that remembers its user's size, to subtract it when the user is deleted."""

    __slots__ = ("is_history", "key", "loop", "size")

    is_history: bool
    key: int  # the user's `id`
    loop: asyncio.AbstractEventLoop | None  # where a history is trimmed
    size: int  # its part of the total, without what a scheduled trim will free


class MemoryBudget:
    """Limits the total size of many histories.

    At the limit, the largest histories lose their oldest events, so a busy channel cannot erase a
    quiet one. Histories are referenced weakly.
    """

    # Finding the largest histories visits them all, so one measurement plans to free a tenth of the
    # budget. Freeing that at once would block the event loop, so each trim follows the plan only as
    # far as room is needed.

    def __init__(self, max_bytes: int = DEFAULT_HISTORY_BYTES) -> None:
        self._accounts: dict[int, _Account] = {}
        self._on_deleted = self._close_account  # one bound method for all accounts
        self._lock = threading.RLock()
        self._total = 0  # the sum of the accounts' sizes
        # The plan: trim these histories to `_share` each, until `_planned_bytes` more are freed.
        self._planned: list[_Account] = []
        self._share = 0
        self._planned_bytes = 0
        self._next_warning = -math.inf
        self.max_bytes = max_bytes

    @property
    def max_bytes(self) -> int:
        """The limit. A new value takes effect with the next event."""
        return self._max_bytes

    @max_bytes.setter
    def max_bytes(self, value: int) -> None:
        with self._lock:
            self._max_bytes = checked_integer("max_history_bytes", value, 1)
            self._target = self._max_bytes * 9 // 10
            self._cancel_plan()

    @property
    def used_bytes(self) -> int:
        """The current total, measured by visiting every history."""
        users = [account() for account in self._accounts.copy().values()]
        return sum(user.retained_bytes for user in users if user is not None)

    def track(self, history: History) -> None:
        """Register a history, which will be trimmed on the caller's event loop. Idempotent."""
        self._open_account(history, is_history=True)

    def reserve(self, user: MemoryUser) -> None:
        """Register memory that cannot be trimmed and enforces its own limit."""
        self._open_account(user, is_history=False)

    def update(self, user: MemoryUser) -> None:
        """Record that a registered user has grown or shrunk. May trim any history, including it."""
        account = self._accounts.get(id(user))
        if account is not None:
            self._resize(account, user.retained_bytes)
            if self._total > self._threshold:
                self._trim()

    def _open_account(self, user: MemoryUser, *, is_history: bool) -> None:
        with self._lock:
            account = self._accounts.get(id(user))
            if account is None:
                account = _Account(user, self._on_deleted)
                account.key = id(user)
                account.size = 0
                self._accounts[account.key] = account
            account.is_history = is_history
            account.loop = _running_loop()

    def _close_account(self, account: _Account) -> None:
        """The garbage collector calls this on any thread, so it must not wait for the lock."""
        del self._accounts[account.key]
        self._resize(account, 0)

    def _resize(self, account: _Account, size: int) -> None:
        self._total += size - account.size
        account.size = size
        if self._planned_bytes and self._total < self._target:
            self._cancel_plan()  # when the budget is full again, others may be the largest

    def _cancel_plan(self) -> None:
        self._planned_bytes = 0
        self._threshold = self._max_bytes  # the total above which a trim starts

    def _trim(self) -> None:
        with self._lock:
            self._follow_plan()
            if self._total > self._max_bytes:
                self._plan()
                self._follow_plan()

    def _plan(self) -> None:
        histories = []
        reserved = 0
        for account in self._accounts.copy().values():
            user = account()
            account.size = 0 if user is None else user.retained_bytes
            if account.is_history:
                histories.append(account)
            else:
                reserved += account.size
        sizes = [account.size for account in histories]
        self._total = reserved + sum(sizes)
        # If reserved memory leaves no room, every event would otherwise repeat the measurement.
        self._threshold = max(self._max_bytes, reserved + self._max_bytes // 10)
        self._share = _fair_share(sizes, max(self._target - reserved, 0))
        self._planned = [account for account in reversed(histories) if account.size > self._share]
        self._planned_bytes = self._total - self._target

    def _follow_plan(self) -> None:
        if self._total <= self._max_bytes:
            return
        goal = self._max_bytes - min(self._max_bytes // 1000, _SPARE_BYTES)
        while self._planned and self._planned_bytes > 0 and self._total > goal:
            account = self._planned[-1]
            size = account.size
            keep = size - (self._total - goal)
            if keep <= self._share:
                keep = self._share
                self._planned.pop()
            if size > keep:
                self._shrink(account, keep)
                self._planned_bytes -= size - account.size
                self._warn()

    def _shrink(self, account: _Account, keep: int) -> None:
        history = cast("History | None", account())
        loop = account.loop
        if history is None:
            self._resize(account, 0)
        elif loop is None or loop is _running_loop() or not loop.is_running():
            history.trim(keep)
            # Events are dropped whole, so a trim can free much more than was requested.
            self._resize(account, min(history.retained_bytes, account.size, keep))
        else:
            self._resize(account, keep)
            with suppress(RuntimeError):  # the loop has just closed
                loop.call_soon_threadsafe(self._shrink, account, keep)

    def _warn(self) -> None:
        if monotonic() >= self._next_warning:
            self._next_warning = monotonic() + _WARNING_SECONDS
            _log.warning(
                "in-memory history reached max_history_bytes (%d); dropping the oldest events of "
                "the largest channels. Raise the limit to let clients resume from further back.",
                self._max_bytes,
            )


def _fair_share(sizes: list[int], available: int) -> int:
    """Return the highest per-history cap that fits, or the largest size if everything fits."""
    for index, size in enumerate(sorted(sizes)):
        share = available // (len(sizes) - index)
        if size > share:
            return share
        available -= size
    return max(sizes, default=0)


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


history_budget: Final = MemoryBudget()
"""The budget of this process. Assign to `history_budget.max_bytes` to change it."""
