"""Leaves rows in the outbox that no relay has sent."""

from datetime import UTC, datetime, timedelta

import sqlalchemy as sa

from tests.live.routes import publish
from tidegate.events.outbox.database import bind_execute
from tidegate.events.outbox.log import move_to_outbox
from tidegate.events.sql.tables import Tables

OLD = datetime.now(UTC) - timedelta(hours=2)
REMEDY = "tidegate outbox flush"


def leave_row(live, engine, **values):
    """Change the events so far. On SQLite they stay in the log, unless it lacks a column."""
    publish(live, engine, "news")
    tables = Tables(sa.MetaData())
    with engine.begin() as connection:
        if engine.name == "sqlite" and values.keys() == {"created_at"}:
            connection.execute(tables.history.update().values(**values))
        elif engine.name == "sqlite":
            move_to_outbox(bind_execute(connection), 0, 100)
        connection.execute(tables.outbox.update().values(**values))
