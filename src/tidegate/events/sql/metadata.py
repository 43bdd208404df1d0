"""Adds the bus's tables to an application's metadata, and marks them for Alembic."""

from __future__ import annotations

import sqlalchemy as sa  # noqa: TC002 - `typing.get_type_hints` must resolve the signature

from tidegate.events.alembic_plugin import BUS_OUTBOX, register
from tidegate.events.sql.tables import Tables


def outbox_metadata(metadata: sa.MetaData) -> sa.MetaData:
    """Add the bus's tables to an application's metadata, for Alembic or ``create_all``.

    They are in the metadata's schema. Alembic's autogenerate creates them with one call.
    """
    register()
    Tables(metadata).outbox.info[BUS_OUTBOX] = True
    return metadata
