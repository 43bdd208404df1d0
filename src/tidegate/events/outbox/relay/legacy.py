"""Support for legacy relays, and for a database on which ``tidegate db upgrade`` has not run.

A legacy relay has no claims and no journal. It leases a slot for all targets at once, in the slot
table, and keeps order only per key. It is a relay of the first schema, or a current relay on a
database that lacks `Tables.added`.

- `SlotLease` lets a current relay work beside legacy ones.
- `LegacyLease` makes it one of them. Such a relay has no journal and no durable handlers, and never
  sleeps. `OutboxTransport` replaces it within seconds of the upgrade.

A deployment stops needing this once its database is upgraded and its last legacy relay has stopped.
The support ends with the next increase of ``SCHEMA_VERSION``, because legacy relays refuse a newer
schema. Then delete this module, use `Lease` directly, and treat ``is_upgraded`` as always true.
Outside this module, that flag only decides whether the added tables are used: by `Relay` for the
journal, by `OutboxTransport` for durable handlers, and by `OutboxAdmin` in its queries.
"""

from __future__ import annotations

import logging
import math
import uuid
from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa

from tidegate.errors import InvalidConfig
from tidegate.events.outbox.relay.lease import ALL_SLOTS, ID_PREFIX, Lease
from tidegate.events.outbox.writer import SLOTS
from tidegate.events.sql.database import unit_of_work

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncConnection

    from tidegate.events.outbox.relay.claims import Claim
    from tidegate.events.outbox.relay.lease import View
    from tidegate.events.router import Router


_LOG: Final = logging.getLogger("tidegate.events")


def has_claims(relay_id: str) -> bool:
    """Return whether a registration is not that of a legacy relay."""
    return relay_id.startswith(ID_PREFIX)


def warn_not_upgraded(database: object) -> None:
    """Log what a database gains from the upgrade."""
    _LOG.warning(
        "The outbox tables in %s are from an earlier release. Run `tidegate db upgrade` "
        "to get order per channel, repair after a broker failover and durable handlers.",
        database,
    )


def check_standalone_routes(router: Router) -> None:
    """Raise if a relay without handlers and without the job table would lose events."""
    for route in router.ways:
        if "memory" in route.relayed:
            raise InvalidConfig(
                f"The route {route.rule!a} relays to memory, but this process has no "
                "handlers, and the database has no tables to keep events for them. "
                "Run `tidegate db upgrade`."
            )


class SlotLease(Lease):
    """Also reserves slots in the slot table, which is all that legacy relays look at.

    Without a legacy relay, the current ones reserve all slots, and it does not matter who has
    which. With one, each relay reserves an equal share, and claims are limited to the slots that
    current relays have reserved.
    """

    def orders_channels(self, claim: Claim) -> bool:
        """A legacy relay would never release rows that are blocked for their channel."""
        return len(claim.slots) == SLOTS

    async def _distribute(self, view: View) -> None:
        share = SLOTS if all(map(has_claims, view.live)) else math.ceil(SLOTS / len(view.live))
        await self._reserve_slots(view, share)
        await self._assign_reserved(view, share)
        surplus = set(_list_owned(view, self.id)[share:])
        for claim in self._claims.values():
            if claim.outbox:  # a slot stays reserved while any current relay works in it
                holders = view.holders.get(claim.name, {}).items()
                surplus.difference_update(
                    claim.busy(), *(one.slots for relay, one in holders if relay in view.live)
                )
        if surplus:
            await self._move_slots(sorted(surplus), self.id, None)

    async def _assign_reserved(self, view: View, share: int) -> None:
        reserved = (_list_owned(view, one)[:share] for one in view.live if has_claims(one))
        await self._update_claims(
            view, ALL_SLOTS if share == SLOTS else frozenset().union(*reserved)
        )

    async def _reserve_slots(self, view: View, share: int) -> None:
        free = [slot for slot, owner in view.owners.items() if owner not in view.live]
        free = free[: max(0, share - len(_list_owned(view, self.id)))]
        for owner in {view.owners[slot] for slot in free}:
            view.owners.update(await self._move_slots(free, owner, self.id))
            if owner is not None and not has_claims(owner):
                for claim in self._claims.values():
                    claim.after_crash |= claim.outbox

    @unit_of_work
    async def _move_slots(
        self, slots: list[int], old: str | None, new: str | None
    ) -> dict[int, str | None]:
        """Change the owner of those slots that ``old`` still has; return all owners."""
        slot = self._tables.slot
        move = slot.update().where(slot.c.slot.in_(slots), slot.c.owner == old).values(owner=new)
        async with self.fenced() as connection:
            await connection.execute(move)
            rows = await connection.execute(sa.select(slot).order_by("slot"))
            return {row.slot: row.owner for row in rows}

    async def _prepare_tables(self, connection: AsyncConnection) -> None:
        await self._insert_missing(connection, self._tables.slot, ALL_SLOTS)
        await super()._prepare_tables(connection)

    async def _release_claims(self, connection: AsyncConnection, keep: Claim | None) -> None:
        await self._release_slots(connection)
        await super()._release_claims(connection, keep)

    async def _release_slots(self, connection: AsyncConnection) -> None:
        slot = self._tables.slot
        await connection.execute(slot.update().where(slot.c.owner == self.id).values(owner=None))

    def _select_holdings(self) -> list[sa.Select[*tuple[Any, ...]]]:
        return [*super()._select_holdings(), self._select_slots()]

    def _select_slots(self) -> sa.Select[*tuple[Any, ...]]:
        columns = self._tables.slot.c["owner", "slot"]
        return sa.select(sa.literal_column("'slot'"), *columns, *[sa.null()] * 4)


class LegacyLease(SlotLease):
    """Uses only the slot table. Every claim gets the slots that this relay has reserved."""

    def orders_channels(self, claim: Claim) -> bool:  # noqa: ARG002
        """Never, because a legacy relay may take over at any time."""
        return False

    def _create_id(self) -> str:
        return uuid.uuid4().hex

    async def _assign_reserved(self, view: View, share: int) -> None:
        for claim in self._claims.values():
            claim.assign(frozenset(_list_owned(view, self.id)[:share]))

    async def _prepare_tables(self, connection: AsyncConnection) -> None:
        await self._insert_missing(connection, self._tables.slot, ALL_SLOTS)

    async def _release_claims(self, connection: AsyncConnection, keep: Claim | None) -> None:  # noqa: ARG002
        await self._release_slots(connection)

    def _select_holdings(self) -> list[sa.Select[*tuple[Any, ...]]]:
        return [self._select_slots()]


def _list_owned(view: View, relay: str) -> list[int]:
    return [slot for slot, owner in view.owners.items() if owner == relay]
