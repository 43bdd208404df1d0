"""Makes all clients resync after a restore of the database.

The database has forgotten which channels its lost events went to, so each of the broker's channels
gets a gap. Nothing is deleted, because the database may be a copy that uses the original's broker.
"""

from __future__ import annotations

import asyncio
import logging
from itertools import batched
from typing import TYPE_CHECKING, Final

from tidegate._internal.clock import monotonic
from tidegate.checkpoints import Append
from tidegate.errors import Permanent
from tidegate.events.transports.relay_target import Entry

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from tidegate.events.transports.relay_target import RelayTarget


_LOG: Final = logging.getLogger("tidegate.events")
_GAPS_PER_APPEND: Final = 200
_FIRST_PAUSE: Final = 1.0
_MAX_PAUSE: Final = 60.0


class RestoreGaps:
    """The progress of one restore's gaps. Another relay starts again, and keys drop its repeats."""

    def __init__(
        self, name: str, target: RelayTarget, restore: int, timeout: float, not_before: float
    ) -> None:
        self._name = name
        self._target = target
        self._key = f"restore-{restore}"
        self._timeout = timeout
        self._cursor = ""  # of the first page that is not finished
        self._pause = 0.0  # after the last failure
        self._retry_at = not_before

    @property
    def is_due(self) -> bool:
        """Whether `store` would try now."""
        return monotonic() >= self._retry_at

    async def store(self, source: str, may_send: Callable[[], bool]) -> bool:
        """Continue, and return whether all gaps are stored.

        A failure does not raise, because a gap also works after newer events, which must not wait.
        """
        try:
            while self.is_due and may_send():
                async with asyncio.timeout(self._timeout):
                    page = await self._target.list_channels(self._cursor)
                await append_gaps(self._target, source, page.names, self._key, self._timeout)
                self._cursor = page.cursor
                if not page.cursor:
                    return True
        except Exception as error:  # noqa: BLE001 - logged, and tried again
            if not self._pause:
                _LOG.error(
                    "%s cannot resync its clients after the restore, and keeps trying: %r",
                    self._name,
                    error,
                )
            self._pause = min(2 * self._pause or _FIRST_PAUSE, _MAX_PAUSE)
            self._retry_at = monotonic() + self._pause
        return False


async def append_gaps(
    target: RelayTarget, source: str, channels: Iterable[str], key: str, seconds: float
) -> None:
    """Append a gap to each channel that can have one, or raise. ``seconds`` limits each append."""
    for names in batched(channels, _GAPS_PER_APPEND, strict=False):
        # Without checkpoints, which a refused gap would invalidate. The key drops repeats.
        gaps = Append([Entry(None, name, key) for name in names])
        async with asyncio.timeout(seconds):
            (errors,) = await target.append(source, [gaps])
        for error in errors:
            if error is not None and not isinstance(error, Permanent):
                raise error
