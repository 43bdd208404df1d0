"""A relay's lease: its registration in the database and the slots that it owns.

The registration id is the fencing token. Slots change owner only when their owner releases them or
its registration is deleted, and every write by a relay locks its registration first.
"""

from __future__ import annotations

import math
import os
import socket
import time
import uuid
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

import sqlalchemy as sa
from sqlalchemy.dialects import postgresql

from tidegate.backends.sql import TIMEOUT
from tidegate.events.sql.database import BackgroundDatabase, unit_of_work
from tidegate.events.transports.outbox.writer import SLOTS

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from sqlalchemy.ext.asyncio import AsyncConnection

    from tidegate.events.sql.tables import Tables

__all__ = ["Lease", "LeaseLost"]

_USABLE: Final = 0.8
"""No send starts after this fraction of the lease."""


class LeaseLost(Exception):
    """Another relay has taken over this relay's slots."""


class Lease:
    """Expiry uses the database clock, so relays need not agree on the time.

    Attributes:
        id: the current registration; empty if there is none.
        slots: the slots that this relay may send.
    """

    def __init__(self, database: BackgroundDatabase, tables: Tables, seconds: float) -> None:
        self.id = ""
        self.slots: list[int] = []
        self.seconds = seconds
        self._database = database
        self._relay = tables.relay
        self._slot = tables.slot
        self._usable_until = 0.0
        self._pid_namespace = _pid_namespace()

    @property
    def usable(self) -> bool:
        """Whether enough of the lease is left to start a send."""
        return time.monotonic() < self._usable_until

    @unit_of_work
    async def renew(self) -> None:
        """Extend the lease, unless it has been taken over."""
        lease_id, asked = self.id, time.monotonic()
        update = self._relay.update().where(self._relay.c.id == lease_id)
        async with self._transaction() as connection:
            expires_at = self._database.now(self.seconds)
            held = (await connection.execute(update.values(expires_at=expires_at))).rowcount
        if lease_id == self.id:
            self._usable_until = asked + self.seconds * _USABLE if held else 0.0

    @asynccontextmanager
    async def fenced(self) -> AsyncIterator[AsyncConnection]:
        """Run a transaction during which no takeover is possible, or raise `LeaseLost`."""
        own = sa.select(self._relay.c.id).where(self._relay.c.id == self.id)
        async with self._transaction() as connection:
            if await connection.scalar(own.with_for_update(read=True, key_share=True)) is None:
                raise LeaseLost
            yield connection

    @unit_of_work
    async def rebalance(self) -> bool:
        """Claim or release slots until this relay has its share. No send may be in flight.

        Returns:
            Whether it claimed slots of a relay that crashed.
        """
        relay, slot = self._relay, self._slot
        self.slots = []  # unknown if anything below fails
        live = await self._remove_dead_relays()
        if self.id not in live:
            await self._register()
            live.append(self.id)
        share = math.ceil(SLOTS / len(live))
        everything = sa.select(slot).order_by(slot.c.slot)
        async with self._database.connect() as connection:
            rows = (await connection.execute(everything)).all()
        own = [row.slot for row in rows if row.owner == self.id]
        free = [row.slot for row in rows if row.owner not in live][: max(0, share - len(own))]
        if free or own[share:]:
            async with self.fenced() as connection:
                await connection.execute(self._free(slot.c.slot.in_(own[share:])))
                for owner in {row.owner for row in rows if row.slot in free}:
                    claim = slot.update().where(
                        slot.c.slot.in_(free),
                        slot.c.owner == owner,
                        ~sa.exists().where(relay.c.id == owner),
                    )
                    await connection.execute(claim.values(owner=self.id))
                claimed = (await connection.execute(everything)).all()
            own = [row.slot for row in claimed if row.owner == self.id]
        self.slots = own
        return any(row.slot in own and row.owner not in (None, self.id) for row in rows)

    @unit_of_work
    async def release(self) -> None:
        """Free all slots and unregister."""
        async with self._transaction() as connection:
            await connection.execute(self._relay.delete().where(self._relay.c.id == self.id))
            await connection.execute(self._free())

    def _free(self, *conditions: sa.ColumnElement[bool]) -> sa.Update:
        slot = self._slot
        return slot.update().where(slot.c.owner == self.id, *conditions).values(owner=None)

    @asynccontextmanager
    async def _transaction(self) -> AsyncIterator[AsyncConnection]:
        async with self._database.begin() as connection:
            if self._database.dialect == "postgresql":
                # A frozen relay must not hold the lock on its registration forever.
                await connection.exec_driver_sql(
                    f"SET LOCAL idle_in_transaction_session_timeout = '{TIMEOUT:.0f}s'"
                )
            yield connection

    async def _register(self) -> None:
        self.id, asked = uuid.uuid4().hex, time.monotonic()
        self._usable_until = 0.0
        async with self._transaction() as connection:
            if self._database.dialect == "postgresql":
                insert: sa.Insert = postgresql.insert(self._slot).on_conflict_do_nothing()
            else:
                ignore = "IGNORE" if self._database.dialect == "mysql" else "OR IGNORE"
                insert = self._slot.insert().prefix_with(ignore)
            if missing := set(range(SLOTS)) - set(await connection.scalars(sa.select(self._slot))):
                await connection.execute(insert.values([{"slot": n} for n in sorted(missing)]))
            await connection.execute(
                self._relay.insert().values(
                    id=self.id,
                    host=socket.gethostname(),
                    pid=os.getpid(),
                    pid_namespace=self._pid_namespace,
                    expires_at=self._database.now(self.seconds),
                )
            )
        self._usable_until = asked + self.seconds * _USABLE

    async def _remove_dead_relays(self) -> list[str]:
        """Unregister relays whose lease expired or whose process exited; return the others."""
        relay = self._relay
        expired = relay.c.expires_at < self._database.now()
        async with self._database.connect() as connection:
            rows = (await connection.execute(sa.select(relay, expired.label("expired")))).all()
        live = []
        for row in rows:
            exited = row.pid_namespace == self._pid_namespace and not _is_running(row.pid)
            if exited or (row.expired and row.id != self.id):
                delete = relay.delete().where(
                    relay.c.id == row.id, sa.true() if exited else expired
                )
                async with self._transaction() as connection:
                    if (await connection.execute(delete)).rowcount:
                        continue
            live.append(row.id)
        return live


def _pid_namespace() -> str:
    """Identify the set of processes whose ids this process can check."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
        return f"{socket.gethostname():.128} {boot} {Path('/proc/self/ns/pid').readlink()}"
    except OSError:
        return f"{socket.gethostname():.128} {uuid.getnode():x}"


def _is_running(pid: int) -> bool:
    try:
        if os.name == "posix":
            os.kill(pid, 0)
    except OSError as error:
        return not isinstance(error, ProcessLookupError)
    return True
