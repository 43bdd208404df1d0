"""Warns about a lease that ends implausibly late and is not being renewed.

After a crash and a boot with an earlier clock, the dead relay's lease can last for days. A worker
with a long ``min_lease`` and a blocked event loop looks the same, and a takeover would run its jobs
twice at once. So only an operator ends such a lease.
"""

from __future__ import annotations

import logging
import math
from typing import TYPE_CHECKING, Final, NamedTuple

from tidegate._internal.clock import monotonic
from tidegate.backends.postgres.schema import quote_name

if TYPE_CHECKING:
    from collections.abc import Iterable

    import sqlalchemy as sa


_LOG: Final = logging.getLogger("tidegate.events")

PLAUSIBLE_EXCESS: Final = 60.0
"""Another relay's lease may plausibly be this many seconds longer than our own."""

PLAUSIBLE_LOCAL_EXCESS: Final = 3600.0
"""Likewise if its process seems to run on this host. Only Linux tells the pids of boots apart."""

_SILENCE: Final = 12.0
"""A working relay renews at least every 5 s, however long its lease is."""

_OUTAGE: Final = 7.0
"""After this long without an observation, the database may have refused the renewals too."""


class LongLease(NamedTuple):
    """A registration that ends implausibly late. Each renewal changes ``ends_at``."""

    relay: str
    host: str
    pid: int
    ends_at: str


class StaleLeases:
    """Logs one warning for each `LongLease` that stays unchanged."""

    def __init__(self, table: sa.Table) -> None:
        self._table = f"{quote_name(table.schema)}.{table.name}" if table.schema else table.name
        self._warn_at: dict[LongLease, float] = {}  # monotonic; infinite after the warning
        self._observed_at = 0.0  # monotonic

    def observe(self, leases: Iterable[LongLease]) -> None:
        """Note the long leases that this relay waits behind now, and forget all others."""
        now = monotonic()
        if now - self._observed_at > _OUTAGE:
            self._warn_at.clear()
        self._observed_at = now
        self._warn_at = {lease: self._warn_at.get(lease, now + _SILENCE) for lease in leases}
        for lease, warn_at in self._warn_at.items():
            if now >= warn_at:
                self._warn_at[lease] = math.inf
                _LOG.warning(
                    "The outbox relay waits behind a lease that is not being renewed, and lasts "
                    "until %s. The clock may have been set back after a crash. Check whether the "
                    "relay with pid %d on %r still runs. Only if it does not, end its lease with: "
                    "DELETE FROM %s WHERE id = '%s';",
                    lease.ends_at,
                    lease.pid,
                    lease.host,
                    self._table,
                    lease.relay.replace("'", "''"),
                )
