"""A relay's lease: its registration in the database and the claims that depend on it.

The registration id is the fencing token. Slots change owner only when their owner releases them or
its registration is deleted, and every write by a relay locks its registration first.

A lease is usable from a renewal until most of its time has passed. After that no send starts, and
the next `rebalance` either finds the registration or creates a new one, with no claims.
"""

from __future__ import annotations

import logging
import os
import socket
import uuid
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import sqlalchemy as sa
from sqlalchemy.dialects import mysql

from tidegate._internal.activity import MAX_SLEEP
from tidegate._internal.clock import monotonic
from tidegate.errors import DatabaseUnavailable
from tidegate.events.outbox.notifier import CLAIMS_CHANNEL, WAKE_UP
from tidegate.events.outbox.relay.claims import RECOVERING, Claim, Holder
from tidegate.events.outbox.relay.liveness import (
    SleepLock,
    is_running,
    read_pid_namespace,
)
from tidegate.events.outbox.relay.stale_leases import (
    PLAUSIBLE_EXCESS,
    PLAUSIBLE_LOCAL_EXCESS,
    LongLease,
    StaleLeases,
)
from tidegate.events.sql.database import unit_of_work
from tidegate.events.sql.tables import RELAY_VERSION

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from sqlalchemy.ext.asyncio import AsyncConnection

    from tidegate.events.outbox.database import OutboxDatabase
    from tidegate.events.sql.tables import Tables


_LOG: Final = logging.getLogger("tidegate.events")
_NOTHING: Final = Holder(frozenset(), "", "")
_ID_PREFIX: Final = "v1"
"""Starts every relay's id. A relay of 0.12.0 sets slots aside for any id without this prefix."""

_ANNOUNCING_PREFIX: Final = _ID_PREFIX + "n"
"""Starts the id of a relay that notifies workers of new jobs."""

_USABLE: Final = 0.8
"""No send starts after this fraction of the lease."""

_MIN_COMBINED_LEASE: Final = 5.0
"""A shorter lease cannot risk the wait for a combined statement that turns out to be slow."""

_ASLEEP: Final = " (asleep)"
"""Follows the host of a registration that a `SleepLock` keeps alive, instead of renewals."""

_Holders = dict[str, dict[str, Holder]]  # by name, then by relay


class LeaseLost(Exception):
    """Another relay has taken over this relay's slots."""


class View(NamedTuple):
    """One snapshot of all relays."""

    live: set[str]  # the ids of those that are running
    holders: _Holders
    long_leases: list[LongLease]


class Lease:
    """Expiry uses the database clock, so relays need not agree on the time.

    Attributes:
        id: the current registration; empty if there is none.
        changed: called when `rebalance` has new work.
        notifies: whether this process uses the database's notifications.
        is_alone: whether `rebalance` last saw no other relay.
        all_announce_jobs: whether every relay that `rebalance` last saw notifies workers.
    """

    def __init__(
        self,
        database: OutboxDatabase,
        tables: Tables,
        seconds: float,
        *,
        notify: bool,
    ) -> None:
        self.id = ""
        self.seconds = seconds
        self.changed: Callable[[], None] = lambda: None
        self.notifies = notify and database.dialect == "postgresql"
        self.is_alone = False
        self.all_announce_jobs = False
        self._database = database
        self._tables = tables
        self._relay = tables.relay
        self._claims: dict[str, Claim] = {}
        self._usable_until = 0.0  # monotonic; each renewal moves it
        self._lenient_until = 0.0  # after our own outage, others get until then to renew
        self._pid_namespace = read_pid_namespace()
        self._neighbors: list[int] = []  # the pids of the other relays in that namespace
        self._lock = SleepLock(database.name) if database.dialect == "sqlite" else None
        self._extended = False  # the registration is marked with `_ASLEEP`
        self._stale_leases = StaleLeases(tables.relay)
        self._view = self._select_view()
        self._renewal = (
            self._relay.update()
            .where(self._relay.c.id == sa.bindparam("lease"))
            .values(expires_at=database.now(seconds), host=socket.gethostname())
        )
        self._returning_renewal = self._renewal.returning(self._relay.c.id)

    @property
    def usable(self) -> bool:
        """Whether enough of the lease is left to start a send."""
        return monotonic() < self._usable_until

    @unit_of_work
    async def renew(self) -> None:
        """Extend the lease, unless it has been taken over."""
        if not (lease_id := self.id):
            return
        asked = monotonic()
        if self._database.shared is None:
            async with self._transaction() as connection:
                held = (await connection.execute(self._renewal, {"lease": lease_id})).rowcount
        else:
            rows = await self._database.fetch(self._returning_renewal, urgent=True, lease=lease_id)
            held = len(rows)
        self._extended = False
        if lease_id == self.id:  # otherwise `rebalance` has registered again meanwhile
            # The database may have renewed at any time since the request, so count from then.
            self._usable_until = asked + self.seconds * _USABLE if held else 0.0

    @property
    def can_combine(self) -> bool:
        """Whether `renew` may be sent together with other checks."""
        return self.seconds >= _MIN_COMBINED_LEASE

    def join(self, name: str, **options: bool) -> Claim:
        """Offer to work for ``name`` from the next `rebalance`. See `Claim` for the options."""
        claim = self._claims[name] = Claim(name, **options)
        self.changed()
        return claim

    def leave(self, claim: Claim) -> None:
        """Release a claim at the next `rebalance`. It must have no work in flight."""
        claim.assign(frozenset())
        if self._claims.get(claim.name) is claim:
            del self._claims[claim.name]
            self.changed()

    def has_exited_neighbor(self) -> bool:
        """Return whether a relay that the last `rebalance` saw has since died on this host."""
        return not all(map(is_running, self._neighbors))

    @asynccontextmanager
    async def fenced(self, lease_id: str | None = None) -> AsyncIterator[AsyncConnection]:
        """Run a transaction during which no takeover is possible, or raise `LeaseLost`.

        ``lease_id`` is the registration under which the work started; by default the current one.
        """
        own = sa.select(self._relay.c.id).where(self._relay.c.id == (lease_id or self.id))
        async with self._transaction() as connection:
            if await connection.scalar(own.with_for_update(read=True, key_share=True)) is None:
                raise LeaseLost
            yield connection

    async def rebalance(self) -> None:
        """Take or release slots until each claim has its share. Calls must not overlap."""
        if self._extended:
            await self.renew()
        if self.id and not self.usable:
            # If the database was unavailable, the other relays could not renew either.
            self._lenient_until = monotonic() + self.seconds / 2
        view = await self._read()
        if self.id not in view.live:
            if self.id:
                _LOG.warning(
                    "The outbox relay lost its lease and registers again. A blocked event loop, a "
                    "paused process or a database outage can cause that. Another process may have "
                    "repeated the calls of durable handlers that were running."
                )
            for claim in self._claims.values():
                claim.assign(frozenset())
            await self._register()
            view = await self._read()
        self.is_alone = view.live == {self.id}
        self.all_announce_jobs = all(relay.startswith(_ANNOUNCING_PREFIX) for relay in view.live)
        self._stale_leases.observe(
            lease for lease in view.long_leases if self._waits_behind(lease.relay, view)
        )
        await self._update_claims(view)

    def _waits_behind(self, relay_id: str, view: View) -> bool:
        """Return whether another relay keeps this relay from some of its work."""
        for name, claim in self._claims.items():
            holder = view.holders.get(name, {}).get(relay_id, _NOTHING)
            has_share = holder.role == "member" and not claim.exclusive
            if holder.slots or has_share:
                return True
        return False

    async def release(self) -> None:
        """Free all slots and unregister."""
        try:
            await self._give_up(None, WAKE_UP)
        finally:
            if self._lock is not None:
                self._lock.release()

    async def wake_others(self) -> bool:
        """Ask sleeping relays to wake up, and return whether the database can tell them."""
        await self._announce(WAKE_UP)
        return self.notifies

    async def sleep(self, keep: Claim | None) -> bool:
        """Release all claims but one until the next `rebalance`. No work may be in flight.

        Without ``keep`` this unregisters. Return whether `renew` has to continue meanwhile.
        """
        # On SQLite, a file lock can keep the registration alive without any write.
        self._extended = keep is not None and self._lock is not None and self._lock.acquire()
        await self._give_up(keep, "")
        if keep is None:
            self.id = ""
        return keep is not None and not self._extended

    @unit_of_work
    async def _give_up(self, keep: Claim | None, announcement: str) -> None:
        relay = self._relay
        if keep is None or self._extended:
            self._usable_until = 0.0
        if not self.id:
            return
        async with self._transaction() as connection:
            if keep is None:
                await connection.execute(relay.delete().where(relay.c.id == self.id))
            elif self._extended:
                # The lock replaces the renewals, so the lease has to outlast the longest sleep.
                until = self._database.now(1.2 * MAX_SLEEP)
                host = socket.gethostname() + _ASLEEP
                extend = relay.update().where(relay.c.id == self.id)
                await connection.execute(extend.values(expires_at=until, host=host))
            claim = self._tables.claim
            others = sa.true() if keep is None else claim.c.name != keep.name
            await connection.execute(claim.delete().where(claim.c.relay == self.id, others))
        await self._announce(announcement)

    async def _announce(self, payload: str) -> None:
        """Notify the other relays in a transaction that writes nothing; see ``notifier.py``."""
        if self.notifies:
            with suppress(DatabaseUnavailable):  # they also poll
                async with self._database.begin() as connection:
                    await connection.execute(sa.select(sa.func.pg_notify(CLAIMS_CHANNEL, payload)))

    async def _update_claims(self, view: View) -> None:
        """Move each claim towards its plan.

        Work in a slot stops before the table releases it, and starts after the table grants it.
        """
        wanted: dict[Claim, frozenset[int]] = {}
        changes: dict[str, Holder] = {}  # the claims to store, by name
        for name, holders in view.holders.items():
            if self.id in holders and name not in self._claims:
                changes[name] = _NOTHING  # `leave` has dropped it
        for name, claim in list(self._claims.items()):
            holders = view.holders.setdefault(name, {})
            stored = holders.get(self.id, _NOTHING)
            others = [
                holders[relay] for relay in view.live if relay in holders and relay != self.id
            ]
            plan = claim.plan(stored.slots, others)
            claim.assign(plan.slots & stored.slots)
            wanted[claim] = plan.slots
            # A slot with work in flight stays in the table until a later call.
            plan = plan._replace(slots=plan.slots | stored.slots.intersection(claim.busy()))
            if plan != stored:
                changes[name] = plan
        if not changes:
            return

        follows_crash = await self._write_claims(view, changes)
        for claim, slots in wanted.items():
            is_joined = self._claims.get(claim.name) is claim  # it may have left during the write
            if claim.name in follows_crash and is_joined:
                if follows_crash[claim.name]:
                    claim.after_crash = True
                claim.assign(slots)
        if follows_crash.keys() != changes.keys():
            # Another relay changed some of these claims first, so plan again.
            view = await self._read()
            if self.id in view.live:
                await self._update_claims(view)

    @unit_of_work
    async def _write_claims(self, view: View, changes: dict[str, Holder]) -> dict[str, bool]:
        """Store the claims whose view still holds; return for each whether it follows a crash."""
        table = self._tables.claim
        follows_crash: dict[str, bool] = {}
        rows = []
        async with self.fenced() as connection:
            # Relays take turns through the lock on this table's one row.
            await connection.execute(sa.select(self._tables.relay_version).with_for_update())
            current = await self._read_holders(connection)
            for name, own in changes.items():
                holders = current.get(name, {})
                if holders != view.holders[name]:
                    continue  # the plan is outdated
                dead = {
                    relay: holder for relay, holder in holders.items() if relay not in view.live
                }
                follows_crash[name] = self._follows_crash(own, holders, dead)
                if self.id in holders or dead:
                    replaced = table.c.relay.in_([self.id, *dead])
                    await connection.execute(table.delete().where(table.c.name == name, replaced))
                # A dead relay's claim stays until its slots have new owners, to tell them.
                for relay, holder in dead.items():
                    if left := holder.slots - own.slots:
                        rows.append(_claim_row(relay, name, holder._replace(slots=left)))
                if own is not _NOTHING:
                    rows.append(_claim_row(self.id, name, own))
            if rows:
                await connection.execute(table.insert(), rows)
        if follows_crash:  # it has a key for each stored claim
            await self._announce("")
        return follows_crash

    def _follows_crash(
        self, own: Holder, holders: dict[str, Holder], dead: dict[str, Holder]
    ) -> bool:
        """Return whether a new claim gains slots in which a job may have killed a process."""
        if any(holder.slots & own.slots for holder in dead.values()):
            return True
        # A busy worker may pass on the slots of a dead one before it has tried their jobs.
        gained = own.slots - holders.get(self.id, _NOTHING).slots
        roles = {holder.role for relay, holder in holders.items() if relay != self.id}
        return bool(gained) and RECOVERING in roles

    @asynccontextmanager
    async def _transaction(self) -> AsyncIterator[AsyncConnection]:
        async with self._database.begin() as connection:
            if self._database.dialect == "postgresql":
                # A frozen relay must not hold the lock on its registration forever.
                await connection.exec_driver_sql(
                    f"SET LOCAL idle_in_transaction_session_timeout = '{max(self.seconds, 5):.0f}s'"
                )
            yield connection

    @unit_of_work
    async def _register(self) -> None:
        self._usable_until = 0.0
        asked = monotonic()
        prefix = _ANNOUNCING_PREFIX if self.notifies else _ID_PREFIX
        self.id = (prefix + uuid.uuid4().hex)[:32]
        async with self._transaction() as connection:
            await self._insert_version(connection)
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

    async def _insert_version(self, connection: AsyncConnection) -> None:
        """Insert the row that `_write_claims` locks. An application's migration leaves it out."""
        table = self._tables.relay_version
        if RELAY_VERSION in (await connection.scalars(sa.select(table))).all():
            return
        insert = self._database.insert_new(table)
        if self._database.dialect == "mysql":  # the driver would log a row that IGNORE skips
            insert = mysql.insert(table).on_duplicate_key_update(version=table.c.version)
        await connection.execute(insert.values(version=RELAY_VERSION))

    def _select_view(self) -> sa.Executable:
        """Select the relays and what they hold in one statement, and so from one snapshot.

        Each row has its kind, a relay id, a pid and four texts.
        """
        relay = self._relay
        expired = relay.c.expires_at < self._database.now()
        kind: sa.Case[str] = sa.case(
            (expired, sa.literal_column("'late'")), else_=sa.literal_column("'live'")
        )
        is_local = relay.c.pid_namespace == self._pid_namespace
        plausible_end = sa.case(
            (is_local, self._database.now(self.seconds + PLAUSIBLE_LOCAL_EXCESS)),
            else_=self._database.now(self.seconds + PLAUSIBLE_EXCESS),
        )
        end = relay.c.expires_at
        end_text: sa.ColumnElement[str] = sa.cast(end, sa.String)
        if self._database.dialect == "mysql":
            # A cast has the connection's collation, and a UNION fails if the tables have another.
            end_text = sa.type_coerce(end, sa.String)
        implausible_end = sa.case((end > plausible_end, end_text))
        process = relay.c["id", "pid", "pid_namespace", "host"]
        relays = sa.select(kind, *process, implausible_end, sa.null())
        claim = self._tables.claim
        texts = claim.c["name", "slots", "role", "destination"]
        claims = sa.select(sa.literal_column("'claim'"), claim.c.relay, sa.null(), *texts)
        return sa.union_all(relays, claims)

    @unit_of_work
    async def _read(self) -> View:
        """Return the current view, after unregistering the relays that have expired or exited."""
        view = View(live=set(), holders={}, long_leases=[])
        neighbors = []
        for kind, relay, pid, *texts in await self._database.fetch(self._view):
            if kind == "claim":
                name, slots, role, destination = texts
                view.holders.setdefault(name, {})[relay] = _parse_holder(slots, role, destination)
            else:  # a registration, which is "live" or "late"
                namespace, host, implausible_end, _ = texts
                if await self._evict(relay, pid, namespace, host, expired=kind == "late"):
                    continue
                view.live.add(relay)
                if implausible_end and not host.endswith(_ASLEEP):
                    view.long_leases.append(LongLease(relay, host, pid, implausible_end))
                if namespace == self._pid_namespace:
                    neighbors.append(pid)
        self._neighbors = neighbors
        return view

    async def _evict(
        self, relay_id: str, pid: int, namespace: str, host: str, *, expired: bool
    ) -> bool:
        """Delete a registration if its relay is dead, and return whether it was deleted."""
        relay = self._relay
        lock = self._lock
        condition: sa.ColumnElement[bool]
        if namespace == self._pid_namespace and not is_running(pid):
            condition = sa.true()  # its process has exited
        elif relay_id == self.id:
            return False
        elif host.endswith(_ASLEEP) and (lock is None or not lock.is_held()):
            # Nothing holds the sleeper's lock. If it has woken meanwhile, its host has changed.
            condition = relay.c.host == host
        elif expired and monotonic() >= self._lenient_until:
            condition = relay.c.expires_at < self._database.now()  # it may just have renewed
        else:
            return False
        async with self._transaction() as connection:
            delete = relay.delete().where(relay.c.id == relay_id, condition)
            return bool((await connection.execute(delete)).rowcount)

    async def _read_holders(self, connection: AsyncConnection) -> _Holders:
        holders: _Holders = {}
        for relay, name, slots, *rest in await connection.execute(sa.select(self._tables.claim)):
            holders.setdefault(name, {})[relay] = _parse_holder(slots, *rest)
        return holders


def _parse_holder(slots: str, role: str, destination: str) -> Holder:
    return Holder(frozenset(map(int, slots.split())), role, destination)


def _claim_row(relay: str, name: str, holder: Holder) -> dict[str, Any]:
    slots = " ".join(map(str, sorted(holder.slots)))
    return holder._asdict() | {"relay": relay, "name": name, "slots": slots}
