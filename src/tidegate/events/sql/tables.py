"""Table definitions. Only standard SQLAlchemy types, so that Alembic can render them.

Applications' migrations create these tables with ``upgrade(op, version=1)`` of ``schema.py``, here
or in ``live/``. So never edit a definition: add a version that alters the tables.
"""

from __future__ import annotations

from typing import Any, Final

import sqlalchemy as sa
from sqlalchemy.dialects import mysql

SCHEMA_VERSION: Final = 1
RELAY_VERSION: Final = 1
"""Of `Tables.added`. Separate, because running processes refuse a higher `SCHEMA_VERSION`."""

CREATED_BY_DJANGO: Final = 0
"""An extra row in ``tidegate_relay_schema``, which allows Django's migration to drop the tables.

The migration inserts it if it creates them, and ``tidegate db upgrade`` deletes it. The schema
check reads only the highest version, and so ignores it.
"""

_ID: Final = sa.BigInteger().with_variant(sa.Integer(), "sqlite")
_TIME: Final = sa.DateTime(timezone=True).with_variant(mysql.DATETIME(fsp=6), "mysql", "mariadb")
_BLOB: Final = sa.LargeBinary().with_variant(mysql.MEDIUMBLOB(), "mysql", "mariadb")
# Binary, so that keys compare exactly under every collation and may contain NUL.
_KEY: Final = sa.LargeBinary().with_variant(sa.VARBINARY(255), "mysql", "mariadb")
_OPTIONS: Final[dict[str, Any]] = {
    f"{dialect}_{name}": value
    for dialect in ("mysql", "mariadb")
    for name, value in {"engine": "InnoDB", "charset": "utf8mb4", "collate": "utf8mb4_bin"}.items()
}


class Tables:
    """Defines Tidegate's tables in ``metadata``.

    Attributes:
        added: the tables that `RELAY_VERSION` covers. ``db upgrade`` adds them to an older outbox.
    """

    def __init__(self, metadata: sa.MetaData) -> None:
        self.metadata = metadata
        # Empty if the application's own migrations created the tables; that means version 1.
        self.version = self._table(
            "tidegate_schema",
            sa.Column("version", sa.Integer, primary_key=True, autoincrement=False),
        )
        self.outbox = self._table(
            "tidegate_outbox",
            *_event_columns(),
            sa.Column("status", sa.String(16), nullable=False),
            sa.Column("attempts", sa.Integer, nullable=False, server_default="0"),
            sa.Column("delivered", sa.Text),  # each target's progress; see outbox/row.py
            sa.Column("last_error", sa.Text),
            # Each lookup has a column of its own, so stale statistics cannot select a wrong index.
            sa.Column("due_at", _TIME),  # delayed and failed rows
            sa.Column("failed_key", _KEY),  # failed rows
            sa.Column("blocked_key", _KEY),  # blocked rows
            sa.Index("tidegate_outbox_status", "status", "id", "slot"),
            _sparse_index("due_at", "id"),
            _sparse_index("failed_key"),
            _sparse_index("blocked_key"),
            sqlite_autoincrement=True,
        )
        self.history = self._table(
            "tidegate_outbox_history",
            *_event_columns(),
            sa.Column("completed_at", _TIME, nullable=False),
            sa.Index("tidegate_outbox_history_completed_at", "completed_at"),
            sqlite_autoincrement=True,
        )
        self.relay = self._table(
            "tidegate_outbox_relay",
            sa.Column("id", sa.String(32), primary_key=True),
            sa.Column("host", sa.String(255), nullable=False),
            sa.Column("pid", sa.Integer, nullable=False),
            sa.Column("pid_namespace", sa.String(255), nullable=False),
            sa.Column("expires_at", _TIME, nullable=False),
        )
        # Only relays of 0.12.0 use this table, and they fail without it.
        self._table(
            "tidegate_outbox_slot",
            sa.Column("slot", sa.SmallInteger, primary_key=True, autoincrement=False),
            sa.Column("owner", sa.String(32)),
        )
        self.inbox = self._table(
            "tidegate_inbox",
            sa.Column("event_id", sa.String(128), primary_key=True),
            sa.Column("group_name", sa.String(128), primary_key=True),
            sa.Column("status", sa.String(16), nullable=False),  # processing or completed
            sa.Column("lock_id", sa.String(32), nullable=False),
            sa.Column("expires_at", _TIME, nullable=False),  # of the lease; completion ends it
            sa.Index("tidegate_inbox_expires_at", "expires_at"),
        )
        self.relay_version = self._table(
            "tidegate_relay_schema",
            sa.Column("version", sa.Integer, primary_key=True, autoincrement=False),
        )
        self.claim = self._table(
            "tidegate_outbox_claim",
            sa.Column("relay", sa.String(32), primary_key=True),
            sa.Column("name", sa.String(255), primary_key=True),  # a target or a handler
            sa.Column("slots", sa.String(255), nullable=False),  # separated by spaces
            sa.Column("role", sa.String(16), nullable=False),  # see `Holder.role`
            sa.Column("destination", sa.String(255), nullable=False),
        )
        self.target = self._table(
            "tidegate_outbox_target",
            sa.Column("name", sa.String(255), primary_key=True),
            sa.Column("source", sa.String(32), nullable=False),  # names its checkpoints
            sa.Column("destination", sa.String(255), nullable=False),
            sa.Column("batch", sa.BigInteger, nullable=False),  # the last one recorded
            sa.Column("partitions", _BLOB, nullable=False),  # MessagePack
        )
        self.journal = self._table(
            "tidegate_outbox_journal",
            sa.Column("target", sa.String(255), primary_key=True),
            sa.Column("batch", sa.BigInteger, primary_key=True, autoincrement=False),
            sa.Column("sent_at", _TIME, nullable=False),
            sa.Column("entries", _BLOB, nullable=False),  # MessagePack, without payloads
        )
        # Not every row is a subscription. An ended row without a target, whose id is "ID:named",
        # says that subscription ID has an explicit name. Workers of 0.12.0 read that mark.
        self.handler = self._table(  # see outbox/handlers/registry.py
            "tidegate_outbox_handler",
            sa.Column("id", sa.String(32), primary_key=True),
            sa.Column("target", sa.String(255), nullable=False),
            sa.Column("name", sa.Text, nullable=False),
            sa.Column("group_name", sa.String(128)),
            sa.Column("pattern", sa.Text, nullable=False),
            sa.Column("state", sa.String(16), nullable=False),  # active, replaced or ended
            sa.Column("successors", sa.Text, nullable=False),  # ids, separated by spaces
            sa.Column("revision", sa.String(32), nullable=False),  # changes with each new job
            # In the lock row, the last job of all. Elsewhere, the last job that was copied.
            sa.Column("last_job", sa.BigInteger, nullable=False, server_default="0"),
            sa.Column("created_at", _TIME, nullable=False),
            sa.Column("seen_at", _TIME, nullable=False),
            sa.Column("newest_peer_at", _TIME, nullable=False),  # see `are_versions`
        )
        self.job = self._table(
            "tidegate_outbox_job",
            sa.Column("handler", sa.String(32), primary_key=True),
            sa.Column("id", sa.BigInteger, primary_key=True, autoincrement=False),
            sa.Column("attempts", sa.Integer, nullable=False, server_default="0"),
            sa.Column("crashes", sa.Integer, nullable=False, server_default="0"),
            # Until the job fails, this is no error: "Not queued for ID ID" lists the matching
            # subscriptions that got no job for its event. It is empty if there are none, and NULL
            # if they are unknown. See outbox/handlers/skipped.py.
            sa.Column("last_error", sa.Text),
            sa.Column("due_at", _TIME),  # failed jobs
            sa.Column("failed_key", _KEY),  # likewise
            *_event_columns()[1:],
            _sparse_index("due_at", "handler", table="tidegate_outbox_job"),
            _sparse_index("failed_key", "handler", table="tidegate_outbox_job"),
        )
        self.added = [
            *(self.relay_version, self.claim, self.target, self.journal, self.handler, self.job)
        ]

    def _table(self, name: str, *items: sa.schema.SchemaItem, **options: Any) -> sa.Table:
        return sa.Table(name, self.metadata, *items, keep_existing=True, **_OPTIONS, **options)


def _event_columns() -> list[sa.Column[Any]]:
    return [
        sa.Column("id", _ID, sa.Identity(), primary_key=True),
        sa.Column("slot", sa.SmallInteger, nullable=False),
        sa.Column("event_id", sa.String(128), nullable=False),
        sa.Column("event_type", sa.String(128), nullable=False),
        sa.Column("event_key", _KEY),
        sa.Column("frame", _BLOB, nullable=False),  # a CloudEvents JSON event
        sa.Column("targets", sa.Text, nullable=False),  # transport names, separated by spaces
        sa.Column("channels", sa.Text, nullable=False),  # likewise
        sa.Column("created_at", _TIME, nullable=False),
    ]


def _sparse_index(*columns: str, table: str = "tidegate_outbox") -> sa.Index:
    present = sa.text(f"{columns[0]} IS NOT NULL")
    name = f"{table}_{columns[0]}"
    return sa.Index(name, *columns, postgresql_where=present, sqlite_where=present)
