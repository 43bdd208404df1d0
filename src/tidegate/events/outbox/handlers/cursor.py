"""Remembers the jobs that a worker has passed, so that it need not read them again. No I/O."""

from __future__ import annotations

import heapq
from array import array
from bisect import bisect
from collections import defaultdict
from itertools import islice
from operator import itemgetter
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from tidegate.events.outbox.handlers.row import Job


_ID_BYTES: Final = 9  # an array grows in advance
_KEY_BYTES: Final = 300  # the objects and dictionary entries, besides the key itself


class Cursor:
    """The ids, by key and in order, of the jobs up to `after` that have neither ended nor failed.

    Attributes:
        after: the id up to which the jobs have been added.
        size: the bytes that it takes.
    """

    def __init__(self) -> None:
        self.after = 0
        self.size = 0
        # A key is in at most one of these, and only while it has ids.
        self._free: dict[bytes | None, array[int]] = {}
        self._blocked: dict[bytes | None, array[int]] = {}  # the key has a failed job

    @property
    def free_keys(self) -> int:
        """How many keys have jobs that could run."""
        return len(self._free)

    def add(self, job_id: int, key: bytes | None, *, is_blocked: bool) -> None:
        """Append a job, and move `after` to it. Its key's earlier jobs share ``is_blocked``."""
        ids = self._take(key)
        ids.append(job_id)
        self._put(key, ids, is_blocked=is_blocked)
        self.after = job_id

    def choose(
        self, retries: Sequence[Job], skip: Collection[int], keys: Collection[bytes], limit: int
    ) -> list[int]:
        """Return the oldest jobs that can run, outside ``skip`` and ``keys``.

        That includes the jobs which are older than one of the due ``retries``, and have its key.
        They were copied from another subscription after it had started.
        """
        free = (ids for key, ids in self._free.items() if key not in keys)
        queues = heapq.nsmallest(limit + len(skip), free, key=itemgetter(0))
        for retry in retries:
            if ids := self._blocked.get(retry.key):
                queues.append(ids[: bisect(ids, retry.id)])
        skipped = set(skip)
        waiting = (job_id for job_id in heapq.merge(*queues) if job_id not in skipped)
        return list(islice(waiting, limit))

    def settle(self, jobs: Sequence[Job]) -> None:
        """Follow the outcomes that have been stored."""
        by_key = defaultdict(list)
        for job in jobs:
            if job.state != "returned":
                by_key[job.key].append(job)
        for key, ended in by_key.items():
            is_blocked = key in self._blocked and not any(job.is_retry for job in ended)
            if key is not None and any(job.state == "failed" for job in ended):
                is_blocked = True
            gone = {job.id for job in ended}
            ids = self._take(key)
            end = bisect(ids, max(gone))
            ids[:end] = array("q", [job_id for job_id in ids[:end] if job_id not in gone])
            self._put(key, ids, is_blocked=is_blocked)

    def _take(self, key: bytes | None) -> array[int]:
        ids = self._free.pop(key, None) or self._blocked.pop(key, None)
        if ids is None:
            return array("q")
        self.size -= _measure(key, ids)
        return ids

    def _put(self, key: bytes | None, ids: array[int], *, is_blocked: bool) -> None:
        if ids:
            queues = self._blocked if is_blocked else self._free
            queues[key] = ids
            self.size += _measure(key, ids)


def _measure(key: bytes | None, ids: array[int]) -> int:
    return _KEY_BYTES + len(key or b"") + _ID_BYTES * len(ids)
