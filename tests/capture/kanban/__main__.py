"""Runs one Django twin. Reads its pickled job from stdin, and writes its programs to stdout."""

import gc
import pickle
import sys
from contextlib import closing

import django
import pymysql
from django.apps import apps
from django.conf import settings
from django.core.management import call_command
from django.db import connection

from tests.capture.database import Database, SqliteConnection
from tests.capture.twins import CHANNELS, record


def configure(database, driver, watched):
    pymysql.install_as_MySQLdb()
    options = {
        "sqlite3": {"factory": SqliteConnection},
        "server_side_binding": {"server_side_binding": True},
    }
    default = {
        "ENGINE": f"django.db.backends.{database.vendor.replace('sqlite', 'sqlite3')}",
        "NAME": database.name,
        "HOST": database.url.hostname,
        "PORT": database.url.port,
        "USER": database.url.username,
        "OPTIONS": options.get(driver, {}),
    }
    settings.configure(
        SECRET_KEY="for-tests-only",
        INSTALLED_APPS=["tests.capture.kanban", *["tidegate.django"] * watched],
        DATABASES={"default": default},
        DEFAULT_AUTO_FIELD="django.db.models.AutoField",
        TIME_ZONE="UTC",
    )
    django.setup()


def main(url, driver, job, watched):
    with closing(Database(url)) as database:
        configure(database, driver, watched)
        from tests.capture.kanban.writes import DjangoTwin

        if watched:
            from tidegate.django import broadcasts

            for name, channel in CHANNELS.items():
                broadcasts(channel, fields=["points"])(apps.get_model("kanban", name))
        call_command("migrate", run_syncdb=True, verbosity=0)
        connection.close()
        connection.settings_dict["USER"] = database.prepare(job.scenario)
        return record(DjangoTwin(database.vendor, job, watched), database)


gc.set_threshold(50_000)  # as in tests/conftest.py
pickle.dump(main(*pickle.load(sys.stdin.buffer)), sys.stdout.buffer)
