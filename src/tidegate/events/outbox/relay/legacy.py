"""Support for legacy relays, and for a database on which ``tidegate db upgrade`` has not run.

A legacy relay has no claims and no journal. It leases a slot for all targets at once, in the slot
table, and keeps order only per key. It is a relay of the first schema, or a current relay on a
database that lacks `Tables.added`.

- `SlotLease` (``slot_lease.py``) lets a current relay work beside legacy ones.
- `LegacyLease` makes it one of them. Such a relay has no journal and no durable handlers, and never
  sleeps. `OutboxTransport` replaces it within seconds of the upgrade.

A deployment stops needing this once its database is upgraded and its last legacy relay has stopped.
The support ends with the next increase of ``SCHEMA_VERSION``, because legacy relays refuse a newer
schema. Then delete both modules, use `Lease` directly, and treat ``is_upgraded`` as always true.
Outside them, that flag only decides whether the added tables are used: by `Relay` for the
journal, by `OutboxTransport` for durable handlers, and by `OutboxAdmin` in its queries.
"""

from __future__ import annotations

import logging
import uuid
from typing import TYPE_CHECKING, Any, Final

from tidegate.errors import InvalidConfig
from tidegate.events.outbox.relay.lease import ALL_SLOTS
from tidegate.events.outbox.relay.slot_lease import SlotLease, list_owned

if TYPE_CHECKING:
    import sqlalchemy as sa
    from sqlalchemy.ext.asyncio import AsyncConnection

    from tidegate.events.outbox.relay.claims import Claim
    from tidegate.events.outbox.relay.lease import View
    from tidegate.events.publish.router import Router


_LOG: Final = logging.getLogger("tidegate.events")


def warn_not_upgraded(database: object) -> None:
    """Log what a database gains from the upgrade."""
    _LOG.warning(
        "The outbox tables in %s are from an earlier release. Run `tidegate db upgrade` "
        "to get order per channel, repair after a broker failover and durable handlers.",
        database,
    )


def check_standalone_routes(router: Router) -> None:
    """Raise if a relay without handlers and without the job table would lose events."""
    for route in router.routes:
        if "memory" in route.relayed:
            raise InvalidConfig(
                f"The route {route.rule!a} relays to memory, but this process has no "
                "handlers, and the database has no tables to keep events for them. "
                "Run `tidegate db upgrade`."
            )


class LegacyLease(SlotLease):
    """Uses only the slot table. Every claim gets the slots that this relay has reserved."""

    def orders_channels(self, claim: Claim) -> bool:  # noqa: ARG002
        """Never, because a legacy relay may take over at any time."""
        return False

    def _create_id(self) -> str:
        return uuid.uuid4().hex

    async def _assign_reserved(self, view: View, share: int) -> None:
        for claim in self._claims.values():
            claim.assign(frozenset(list_owned(view, self.id)[:share]))

    async def _prepare_tables(self, connection: AsyncConnection) -> None:
        await self._insert_missing(connection, self._tables.slot, ALL_SLOTS)

    async def _release_claims(self, connection: AsyncConnection, keep: Claim | None) -> None:  # noqa: ARG002
        await self._release_slots(connection)

    def _select_holdings(self) -> list[sa.Select[*tuple[Any, ...]]]:
        return [self._select_slots()]
