"""The Django app reports its default ``transaction_mode``, and spares read-only databases."""

import subprocess
import sys

SITE = """
import sqlite3, django
from django.conf import settings

def describe(name, **options):
    return {"ENGINE": "django.db.backends.sqlite3", "NAME": name, "OPTIONS": options}

sqlite3.connect("archive.db").executescript("PRAGMA journal_mode = WAL; CREATE TABLE visits (day)")
settings.configure(
    INSTALLED_APPS=["tidegate.django"],
    DATABASES={
        "default": describe("site.db", init_command="PRAGMA query_only = OFF"),
        "immediate": describe("site.db", transaction_mode="IMMEDIATE"),
        "deferred": describe("site.db", transaction_mode=None),
        "pragma": describe("archive.db", init_command="PRAGMA cache_size=9; pragma query_only=1"),
        "uri": describe("file:archive.db?mode=ro"),
        "signal": describe("archive.db"),
    },
)
django.setup()
from django.core import checks
from django.db import connections, transaction
from django.db.backends.signals import connection_created

def forbid_writes(connection, **_):
    if connection.alias == "signal":
        connection.cursor().execute("PRAGMA query_only = ON")

connection_created.connect(forbid_writes)
for alias in connections:
    connections[alias].force_debug_cursor = True
    with transaction.atomic(alias):
        print(alias, connections[alias].queries[-1]["sql"], sep=": ")
for message in checks.run_checks(tags=["tidegate"]):
    assert '"IMMEDIATE"' in message.hint and "None" in message.hint
    print(message.id, message.level == checks.INFO, message.msg.split()[-1])
"""


def test_only_the_apps_own_choice_is_immediate_and_reported(tmp_path):
    command = [sys.executable, "-c", SITE]
    finished = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=100, check=False
    )
    assert finished.stderr == ""
    assert finished.stdout.splitlines() == [
        "default: BEGIN IMMEDIATE",
        "immediate: BEGIN IMMEDIATE",
        "deferred: BEGIN",
        "pragma: BEGIN",
        "uri: BEGIN",
        "signal: BEGIN",
        "tidegate.I001 True 'default'.",
        "tidegate.I001 True 'signal'.",
    ]
