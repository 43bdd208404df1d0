"""Django on sqlite3's ``autocommit=True``, and fields that wrap their values in SQL."""

import subprocess
import sys

import pytest

MODELS = """
from django.db import models
from tidegate.django import broadcasts

class LowerField(models.CharField):
    def get_placeholder_sql(self, value, compiler, connection):
        return "LOWER(%s)", [value]

@broadcasts("user:{owner}")
class Note(models.Model):
    owner = models.IntegerField(default=1)
    code = LowerField(max_length=9, unique=True)
"""

SETUP = """
import sqlite3, django, msgspec, pytest
from contextlib import closing
from django.conf import settings

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "notes.db"}
settings.configure(INSTALLED_APPS=["tidegate.django", "notes"], DATABASES={"default": database})
django.setup()
from django.core.management import call_command
from django.db import connection, transaction
from notes.models import Note
from tidegate import EventBus, event
from tidegate.django import publish
from tidegate.errors import TxRequired
from tidegate.testing import capture_published

call_command("migrate", run_syncdb=True, verbosity=0)

@event("note.sent")
class Sent(msgspec.Struct):
    pass

bus = EventBus.durable("sqlite:///notes.db")

def use_driver_autocommit():
    connection.close()
    connection.settings_dict["OPTIONS"]["autocommit"] = True

def count(*tables):
    with closing(sqlite3.connect("notes.db")) as other:
        return sum(other.execute(f"SELECT count(*) FROM {name}").fetchone()[0] for name in tables)
"""


@pytest.fixture
def run(tmp_path):
    (tmp_path / "notes").mkdir()
    (tmp_path / "notes/__init__.py").touch()
    (tmp_path / "notes/models.py").write_text(MODELS)

    def run(source):
        command = [sys.executable, "-c", SETUP + source]
        finished = subprocess.run(
            command, cwd=tmp_path, capture_output=True, text=True, timeout=100, check=False
        )
        assert finished.returncode == 0, finished.stderr

    return run


def test_driver_autocommit_needs_the_applications_own_transaction(run):
    run("""
use_driver_autocommit()
transaction.set_autocommit(False)
for ending in "ROLLBACK", "COMMIT":
    connection.cursor().execute("BEGIN")
    bus.publish_sync(Sent(), tx=connection)
    connection.cursor().execute(ending)
assert count("tidegate_outbox") == 1

with pytest.raises(TxRequired, match="autocommit=True"):
    bus.publish_sync(Sent(), tx=connection)
transaction.set_autocommit(True)
with pytest.raises(TxRequired, match="autocommit=True"), transaction.atomic():
    bus.publish_sync(Sent(), tx=connection)
assert count("tidegate_outbox") == 1
""")


def test_driver_autocommit_loses_no_write(run):
    run("""
use_driver_autocommit()
Note.objects.create(code="a")
assert count("notes_note") == 1
publish("news", "added")
Note.objects.create(code="b")
assert count("notes_note") == 2
assert count("tidegate_outbox", "tidegate_outbox_history WHERE event_type LIKE '%ed'") == 3
assert connection.connection.autocommit is True
""")


def test_an_upsert_does_not_trust_a_value_that_its_field_wraps_in_sql(run):
    run("""
Note.objects.create(code="a", owner=1)
with capture_published() as events:
    Note.objects.bulk_create(
        [Note(code="A", owner=2)],
        update_conflicts=True,
        unique_fields=["code"],
        update_fields=["owner"],
    )
assert events and all(event.type != "note.created" for event in events), events
""")
