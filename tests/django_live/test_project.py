"""The app under Django's own commands: test, migrate, makemigrations and check."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.timeout(600)

DATABASES = ["sqlite", "postgres", pytest.param("mariadb", marks=pytest.mark.backends)]


def test_the_library_is_tested_without_tidegate(create_project):
    project = create_project("sqlite")
    assert "Ran 10 tests" in project.run("manage.py", "test", "catalog")


@pytest.mark.parametrize("database", DATABASES)
def test_its_tests_pass_unchanged_and_so_do_the_edge_cases(create_project, database):
    project = create_project(database)
    assert project.adopt() <= 10
    output = project.run("manage.py", "test", "-v2", "--settings=edge.settings", "catalog", "edge")
    assert "catalog.tests.WithCommits" in output
    assert "edge.tests.LiveServer" in output
    # The database "archive" is always SQLite, and leaves transaction_mode to the app.
    assert set(re.findall(r"\((\w+\.[EWI]\d+)\)", output)) == {"tidegate.I001"}


@pytest.mark.long
def test_tests_without_migrations_and_in_parallel(create_project):
    project = create_project("sqlite")
    project.adopt()
    project.configure('DATABASES["default"]["TEST"] = {"MIGRATE": False}')
    assert "Ran 10 tests" in project.run("manage.py", "test", "--parallel=2", "catalog")


def test_commands_skip_write_and_stream_imports(create_project):
    project = create_project("sqlite")
    project.adopt()
    project.configure('TIDEGATE = {"BROKER": "memory:"}')
    output = project.run("-X", "importtime", "manage.py", "showmigrations")
    imported = {line.rpartition("| ")[2].strip() for line in output.splitlines()}
    assert "tidegate.django.views" in imported
    assert not imported & {"sqlalchemy", "starlette", "tidegate.events", "tidegate.config"}


def test_a_tagged_check_opens_only_the_databases_that_it_names(create_project):
    project = create_project("sqlite")
    project.adopt()
    project.run("manage.py", "migrate")
    project.configure(
        "from django.db.backends.signals import connection_created\n"
        'connection_created.connect(lambda **_: print("CONNECTED"), weak=False)'
    )
    command = ["manage.py", "check", "--tag", "tidegate"]
    assert "CONNECTED" not in project.run(*command)
    assert "CONNECTED" in project.run(*command, "--database", "default")


def test_the_first_request_imports_the_writer_before_its_view(create_project):
    project = create_project("sqlite")
    project.adopt()
    project.execute("""
import sys
from pathlib import Path
from django.core.signals import request_started

assert "tidegate.events" not in sys.modules
request_started.send(None)
assert "tidegate.events.outbox.writer" in sys.modules
assert "sqlalchemy" not in sys.modules
""")


@pytest.mark.parametrize("database", DATABASES)
def test_migrate_zero_uninstalls(create_project, database):
    project = create_project(database)
    project.adopt()
    project.execute("""
import asyncio, os
from django.core.management import call_command
from django.db import connection
from tidegate.django import publish
from tidegate.live.service import LiveService

async def relay():
    service = LiveService(os.environ["DATABASE_URL"])
    async with service.lifespan(), service.gateway.subscribe("a", from_beginning=True) as events:
        while (await asyncio.wait_for(anext(events), 60)).type != "b":
            pass

for was_served in False, True:
    call_command("migrate", "tidegate")
    publish("a", "b")
    if was_served:
        asyncio.run(relay())
    call_command("migrate", "tidegate", "zero")
    assert connection.introspection.table_names() == ["django_migrations"]
    if connection.vendor == "postgresql":
        cursor = connection.cursor()
        cursor.execute("SELECT proname FROM pg_proc WHERE starts_with(proname, 'tidegate')")
        assert cursor.fetchall() == []
""")


def test_migrate_zero_keeps_tables_that_db_upgrade_has_taken_over(create_project):
    project = create_project("sqlite")
    project.adopt()
    output = project.execute("""
import asyncio, os
from django.core.management import call_command
from django.db import connection
from tidegate.events.sql import upgrade

call_command("migrate", "tidegate")
asyncio.run(upgrade(os.environ["DATABASE_URL"]))
call_command("migrate", "tidegate", "zero")
assert "tidegate_outbox" in connection.introspection.table_names()
""")
    assert "Kept Tidegate's tables" in output


@pytest.mark.parametrize("database", DATABASES)
def test_migrate_completes_existing_tables_and_keeps_their_rows(create_project, database):
    project = create_project(database)
    project.adopt()
    output = project.execute(f"""
import asyncio, os
from django.core.management import call_command
from django.db import connection
from tidegate.django import publish
from tidegate.errors import SchemaMismatch
from tidegate.events.sql.migrations import upgrade

try:
    publish("a", "b")
except SchemaMismatch as error:
    print(error)
asyncio.run(upgrade(os.environ["DATABASE_URL"]))
tables = set(connection.introspection.table_names())
publish("a", "b")
for arguments in [(), ("tidegate", "zero"), (), ()]:
    connection.cursor().execute("DROP TABLE tidegate_outbox_journal")
    call_command("migrate", *arguments)
    assert tables <= set(connection.introspection.table_names())
call_command("makemigrations", "--check")
cursor = connection.cursor()
if {database == "postgres"}:
    cursor.execute("SELECT tidegate_publish('a', 'b', '1')")
cursor.execute("SELECT count(*) FROM tidegate_outbox{"_history" * (database == "sqlite")}")
print("rows:", cursor.fetchone()[0])
""")
    assert "Run `manage.py migrate --database default`" in output
    assert "No changes detected" in output
    assert "Kept Tidegate's tables" in output
    assert f"rows: {2 if database == 'postgres' else 1}" in output


@pytest.mark.parametrize("database", ["sqlite", "postgres"])
def test_the_wsgi_application_imports_the_service_and_starts_nothing(create_project, database):
    project = create_project(database)
    project.adopt()
    project.execute("""
import sys, threading
from django.db import connection
from tidegate.django.wsgi import get_wsgi_application

assert callable(get_wsgi_application())
assert "tidegate.live.service" in sys.modules
assert ("asyncpg" in sys.modules) == (connection.vendor == "postgresql")
assert threading.active_count() == 1
assert connection.connection is None
""")


def test_an_unsupported_django_is_named():
    program = (
        "import django; django.VERSION = (6, 0, 4, 'final', 0); django.__version__ = '6.0.4'; "
        "import tidegate.django"
    )
    result = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False
    )
    assert "needs Django 6.1 or later, but this is Django 6.0.4" in result.stderr


def test_reauthorize_on_a_channel_without_history_is_refused_at_startup(create_project):
    project = create_project("sqlite")
    project.adopt()
    with Path("catalog/models.py").open("a") as models:
        models.write(
            '@broadcasts("team:{id}", reauthorize=True)\nclass Team(models.Model):\n    pass\n'
        )
    option = 'TIDEGATE = {"OPTIONS": {"namespaces": [Namespace(name="team", history_size=%d)]}}'
    project.configure(f"from tidegate import Namespace\n{option % 1}")
    project.execute("")
    project.configure(option % 0)
    with pytest.raises(AssertionError, match="history_size=0"):
        project.execute("")
