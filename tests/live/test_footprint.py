"""The manual's list of what Tidegate installs, and those of its scenarios that fit nowhere else."""

import logging
import re
import subprocess
import sys

import pytest
import sqlalchemy as sa
from fastapi import FastAPI
from fastapi.testclient import TestClient

from tests.live.helpers import sync_url
from tests.support.tiers import TESTS
from tidegate import Live

MANUAL = TESTS.parent / "docs/reference/footprint.md"
HOOKS = TESTS.parent / "src/tidegate/_internal/hooks.md"

OWN_TAG = """
import django
from django.conf import settings
from django.template import Library, engines

register = Library()
register.simple_tag(lambda: "the project's tag", name="live")
settings.configure(
    INSTALLED_APPS=["tidegate.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    TEMPLATES=[
        {
            "BACKEND": "django.template.backends.django.DjangoTemplates",
            "OPTIONS": {"builtins": ["__main__"], "autoescape": False},
        }
    ],
)
django.setup()
print(engines["django"].from_string("{% live %}").render())
"""

FORK = """
import os, signal, threading
from tidegate.channel import Channel

channel = Channel("news")

def publish_for_ever():
    while True:
        channel.publish_threadsafe("note", "from a thread")

threading.Thread(target=publish_for_ever, daemon=True).start()
for _ in range(20):
    if (child := os.fork()) == 0:
        signal.alarm(30)
        channel.publish_threadsafe("note", "from the child")
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
print("done")
"""


def run_program(source):
    command = [sys.executable, "-c", source]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.parametrize("page", [MANUAL, HOOKS], ids=["manual", "hooks"])
def test_each_change_has_a_scenario_that_exists(page):
    header = r"(?m)^\|.*\| (?:When and why|Change) \|\n\| --- .*\n"
    tables = re.findall(header + r"((?:\|.*\n)+)", page.read_text())
    rows = [row for table in tables for row in table.splitlines()]
    scenarios = {re.search(r"<!-- (\S+) --> \|$", row)[1] for row in rows}
    scenarios.remove("Twins")
    assert scenarios
    for scenario in scenarios:
        path, name = scenario.split("::")
        assert f"def {name}(" in (TESTS / path).read_text(), scenario


@pytest.mark.slow
def test_a_projects_own_live_tag_wins():
    assert run_program(OWN_TAG) == "the project's tag"


@pytest.mark.slow
def test_a_child_can_publish_after_a_fork_beside_a_publishing_thread():
    assert run_program(FORK) == "done"


@pytest.mark.backends
def test_other_warnings_of_asyncmy_are_logged(mariadb, models, caplog):
    engine, app = sa.create_engine(sync_url(mariadb.create_database())), FastAPI()
    live = Live(engine, metadata=models.Base.metadata)
    live.channels(app, "/live")(lambda: ["news"])
    models.Base.metadata.create_all(engine)
    engine.dispose()
    with TestClient(app):
        logger = logging.getLogger("asyncmy")
        logger.warning("'INFORMATION_SCHEMA.PROCESSLIST' is deprecated and will be removed")
        logger.warning("Data truncated for column 'title'")
    messages = [record.getMessage() for record in caplog.records if record.name == "asyncmy"]
    assert messages == ["Data truncated for column 'title'"]
