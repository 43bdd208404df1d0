"""Django writes its events without SQLAlchemy, and imports nothing under SQLite's write lock."""

import pytest

pytestmark = pytest.mark.timeout(600)

DATABASES = ["sqlite", "postgres", pytest.param("mariadb", marks=pytest.mark.backends)]
COMPARE_ROWS = """
import os, sys
from django.db import connection
from django.core.signals import request_started
from catalog.models import BookInstance
from tidegate.capture.frames import LiveEvent, build_frame
from tidegate.django.publishing import write_frames

request_started.send(None)
BookInstance.objects.create(title="Emma", borrower_id=1)
events = [LiveEvent(f"user:{n}", "said", {"text": "100% 'é' \\\\ %s 🙂"}) for n in range(150)]
pairs = [(event, build_frame(event, reauthorize=True)) for event in events]
batches = pairs[:1], pairs[1:]
for batch in batches:
    write_frames("default", batch)
assert "sqlalchemy" not in sys.modules

import sqlalchemy as sa
from tests.live.helpers import sync_url
from tidegate import Live

engine = sa.create_engine(sync_url(os.environ["DATABASE_URL"]))
outbox = Live(engine, metadata=sa.MetaData())._get_outbox()
with engine.begin() as other:
    for batch in batches:
        outbox.write(other, [frame for _, frame in batch])

table = "tidegate_outbox_history" if connection.vendor == "sqlite" else "tidegate_outbox"
with engine.connect() as other:
    query = f"SELECT * FROM {table} WHERE event_type = 'said' ORDER BY id"
    rows = [dict(row) for row in other.exec_driver_sql(query).mappings()]
times = []
for row in rows:
    del row["id"]
    times += [row.pop(name) for name in ("created_at", "completed_at") if name in row]
assert len(rows) == 300 and rows[:150] == rows[150:]
assert times == sorted(times)
if connection.vendor == "sqlite":
    assert {len(time) for time in times} == {26}
else:
    assert (times[-1] - times[0]).total_seconds() < 600
"""
LIST_IMPORTS_UNDER_LOCK = """
import sqlite3, sys
from django.contrib.auth.models import Group
from django.db import transaction
from catalog.models import BookInstance
from tidegate.django import publish

other = sqlite3.connect("library.db", timeout=0, isolation_level=None)
imported = []

class Observer:
    def find_spec(self, name, *_):
        try:
            other.executescript("BEGIN IMMEDIATE; ROLLBACK")
        except sqlite3.OperationalError:
            imported.append(name)

assert not Group.objects.exists() and "tidegate.events" not in sys.modules
sys.meta_path.insert(0, Observer())
{}
assert imported == [], imported
assert other.execute("SELECT count(*) FROM tidegate_outbox_history").fetchone() == (1,)
"""


@pytest.mark.parametrize("database", DATABASES)
def test_rows_equal_those_that_sqlalchemy_stores(create_project, database, request):
    project = create_project(database)
    project.set_up()
    project.execute(f"import sys; sys.path.append({str(request.config.rootpath)!r}){COMPARE_ROWS}")


@pytest.mark.parametrize(
    "write",
    [
        "BookInstance.objects.create(title='Emma', borrower_id=1)",
        "with transaction.atomic(): Group.objects.create(name='a'); publish('a', 'b')",
    ],
    ids=["watched", "by hand"],
)
def test_a_command_imports_nothing_under_the_write_lock(create_project, write):
    project = create_project("sqlite")
    project.set_up()
    project.execute(LIST_IMPORTS_UNDER_LOCK.format(write))


def test_the_backlog_check_needs_no_sqlalchemy_and_restores_the_timeout(create_project):
    project = create_project("sqlite")
    project.set_up()
    project.execute("""
from django.db import connection
from tidegate.django import publish

publish("a", "b")
connection.cursor().execute("UPDATE tidegate_outbox_history SET created_at = '2020-01-01'")
""")
    output = project.execute("""
import sys
from django.db import connection
from tidegate.django import publish

publish("a", "b")
assert connection.cursor().execute("PRAGMA busy_timeout").fetchone() == (5000,)
assert "sqlalchemy" not in sys.modules
""")
    assert "tidegate outbox flush --django settings" in output
