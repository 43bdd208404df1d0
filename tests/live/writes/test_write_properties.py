"""Random writes through every API of SQLAlchemy, with the tables as the truth."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from random import Random

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from tests.live.helpers import on_each_postgres, take_events
from tests.live.writes.boards import Boards
from tidegate.capture.database import Database
from tidegate.capture.misses import Cause

pytestmark = pytest.mark.slow


def list_differences(before, after):
    return {
        (channel, *row)
        for channel in {*before, *after}
        for row in {*before[channel], *after[channel]}
        if before[channel].get(row) != after[channel].get(row)
    }


def list_announced(events):
    return {(channel, kind.partition(".")[0], data["id"]) for channel, kind, data in events}


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 12))]
)
def test_exactly_the_changed_rows_publish(engine, seed):
    boards, random = Boards(engine), Random(seed)
    writes = boards.list_writes() * 8
    random.shuffle(writes)
    with engine.connect() as connection:
        before = boards.read_channels(connection)
    for write in (step for each in writes for step in (boards.replenish, each)):
        with Session(engine) as session, session.begin():
            write(session, random)
        with engine.connect() as connection:
            after = boards.read_channels(connection)
        events = take_events(engine)
        assert list_announced(events) == list_differences(before, after), write.__name__
        for channel, kind, data in events:
            if "version" in data:  # only the channels that have the row learn its fields
                truth = before if kind == "card.deleted" else after
                assert truth[channel]["card", data["id"]][0]["version"] == data["version"]
        before = after


# A trigger sees each row's true old and new values, whatever the writers overlap with.
AUDIT = """
CREATE TABLE audit (xid xid8, channel text, id int, is_published bool);
CREATE FUNCTION audit_card() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
  IF to_jsonb(OLD) - 'seen' IS DISTINCT FROM to_jsonb(NEW) - 'seen' THEN
    INSERT INTO audit SELECT pg_current_xact_id(), 'user:' || user_id, id, false
    FROM (VALUES (OLD.user_id, OLD.id), (NEW.user_id, NEW.id)) AS versions (user_id, id)
    WHERE user_id IS NOT NULL;
  END IF;
  RETURN NULL;
END $$;
CREATE TRIGGER audit AFTER INSERT OR UPDATE OR DELETE ON cards
FOR EACH ROW EXECUTE FUNCTION audit_card();
CREATE FUNCTION audit_event() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
  INSERT INTO audit SELECT pg_current_xact_id(), NEW.channels,
    (convert_from(NEW.frame, 'UTF8')::json -> 'data' ->> 'id')::int, true
  WHERE starts_with(NEW.channels, 'user:');
  RETURN NULL;
END $$;
CREATE TRIGGER audit AFTER INSERT ON tidegate_outbox FOR EACH ROW EXECUTE FUNCTION audit_event();
"""


@on_each_postgres
@pytest.mark.parametrize("count", [60, pytest.param(1000, marks=pytest.mark.long)])
def test_concurrent_writers_publish_each_change_in_its_transaction(engine, count, monkeypatch):
    # A summary names no row, so it would hide a missing event.
    monkeypatch.setattr("tidegate.capture.models.MAX_ROW_EVENTS", 10**6)
    boards, raced = Boards(engine), set()

    def note_transaction(database, _table, cause):
        if cause is Cause.RACE and engine.dialect.server_version_info < (18,):
            raced.add(database.fetch("SELECT pg_current_xact_id()::text")[0][0])

    monkeypatch.setattr(Database, "report", note_transaction)
    with engine.begin() as connection:
        connection.exec_driver_sql(AUDIT)
        connection.exec_driver_sql(
            f'ALTER DATABASE "{engine.url.database}" SET deadlock_timeout = 20'
        )
    engine.dispose()
    # These publish rows that the trigger on `cards` does not see.
    unaudited = "links", "subclass", "parent_delete"
    writes = [
        candidate
        for candidate in boards.list_writes()
        if not candidate.__name__.endswith(unaudited)
    ]

    def write_randomly(seed):
        random = Random(seed)
        for _ in range(count):
            for write in boards.replenish, random.choice(writes):
                # Other writers delete the rows that this one has chosen, and deadlock with it.
                with (
                    suppress(sa.exc.IntegrityError, sa.exc.OperationalError, ValueError),
                    suppress(sa.exc.NoResultFound, sa.orm.exc.StaleDataError, sa.exc.SAWarning),
                    suppress(sa.orm.exc.ObjectDeletedError),
                    Session(engine) as session,
                    session.begin(),
                ):
                    write(session, random)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(write_randomly, range(4)))
    with engine.connect() as connection:
        rows = connection.exec_driver_sql("SELECT xid::text, channel, id, is_published FROM audit")
        written, published = set(), set()
        for *change, is_published in rows:
            (published if is_published else written).add(tuple(change))
    assert len(written) > count
    assert {xid for xid, *_ in written - published} <= raced
    # Moving a parent repeats the event of a child that another writer deletes meanwhile.
    assert {change[1:] for change in published} == {change[1:] for change in written}
