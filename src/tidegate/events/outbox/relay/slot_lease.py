"""The lease that every relay uses: claims, and the slot table that legacy relays read."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import sqlalchemy as sa

from tidegate.events.outbox.relay.lease import ALL_SLOTS, ID_PREFIX, Lease
from tidegate.events.outbox.writer import SLOTS
from tidegate.events.sql.database import unit_of_work

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncConnection

    from tidegate.events.outbox.relay.claims import Claim
    from tidegate.events.outbox.relay.lease import View


def has_claims(relay_id: str) -> bool:
    """Return whether a registration is not that of a legacy relay."""
    return relay_id.startswith(ID_PREFIX)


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
        has_legacy_relay = not all(map(has_claims, view.live))
        share = math.ceil(SLOTS / len(view.live)) if has_legacy_relay else SLOTS
        await self._reserve_slots(view, share)
        await self._assign_reserved(view, share)
        surplus = set(list_owned(view, self.id)[share:])
        for claim in self._claims.values():
            if claim.outbox:  # a slot stays reserved while any current relay works in it
                holders = view.holders.get(claim.name, {}).items()
                surplus.difference_update(
                    claim.busy(), *(holder.slots for relay, holder in holders if relay in view.live)
                )
        if surplus:
            await self._move_slots(sorted(surplus), self.id, None)

    async def _assign_reserved(self, view: View, share: int) -> None:
        """Update the claims, within the slots that current relays have reserved."""
        reserved = ALL_SLOTS
        if share != SLOTS:
            reserved = frozenset()
            for relay in filter(has_claims, view.live):
                reserved |= frozenset(list_owned(view, relay)[:share])
        await self._update_claims(view, reserved)

    async def _reserve_slots(self, view: View, share: int) -> None:
        """Take slots that no running relay has, until this one has its share."""
        lacking = max(0, share - len(list_owned(view, self.id)))
        free = [slot for slot, owner in view.owners.items() if owner not in view.live][:lacking]
        for owner in {view.owners[slot] for slot in free}:
            view.owners.update(await self._move_slots(free, owner, self.id))
            if owner is not None and not has_claims(owner):
                # A legacy relay has died. It left no claims that would show the crash.
                for claim in self._claims.values():
                    if claim.outbox:
                        claim.after_crash = True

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


def list_owned(view: View, relay: str) -> list[int]:
    """Return the slots that a relay has reserved in the slot table."""
    return [slot for slot, owner in view.owners.items() if owner == relay]
