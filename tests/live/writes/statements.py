"""Runs SQL statements on watched rows, and records what reaches the database."""

from contextlib import contextmanager

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from tests.live.helpers import take_events

with_returning = pytest.mark.parametrize("database_url", ["sqlite", "postgresql"], indirect=True)


@pytest.fixture
def items(live, engine, models):
    """The model, with the rows 1 and 2 of the users 1 and 2."""
    with live.suppress(), engine.begin() as connection:
        connection.execute(sa.insert(models.Item), [{"owner_id": 1}, {"owner_id": 2}])
    return models.Item


def run(engine, statement, parameters=None):
    """Commit a statement, and return its row count and its events."""
    with Session(engine) as session, session.begin():
        count = getattr(session.execute(statement, parameters), "rowcount", None)
    return count, take_events(engine)


@contextmanager
def record_statements(engine):
    statements = []

    def record(_connection, _cursor, sql, *_):
        statements.append(sql)

    sa.event.listen(engine, "before_cursor_execute", record)
    yield statements
    sa.event.remove(engine, "before_cursor_execute", record)
