"""gunicorn's workers empty an outbox that nobody reads, and share a history on MySQL."""

import json
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

import httpx
import pytest
import sqlalchemy as sa

from tests.django_live.clients import WRITE
from tests.django_live.project import TIMEOUT, find_stream, log_in, post
from tests.live.helpers import count_waiting, sync_url
from tests.support.ports import free_port
from tests.support.servers import serve_command, wait_until

pytestmark = [pytest.mark.server, pytest.mark.timeout(600)]

COMMAND_WITH_TEST_CLIENT = """
import sys
from django.test import Client
from rest_framework.test import APIClient
from tidegate.django import publish

for client in Client, APIClient:
    client(SERVER_NAME="127.0.0.1").get("/missing")
publish("news", "said")
assert "tidegate.django.runtime" not in sys.modules
"""


@pytest.mark.parametrize(
    "database", ["postgres", pytest.param("mariadb", marks=pytest.mark.backends)]
)
def test_a_server_relays_overdue_rows_and_a_command_does_not(create_project, database):
    project = create_project(database)
    project.set_up()
    project.execute(WRITE)
    assert "tidegate outbox flush" in project.execute(COMMAND_WITH_TEST_CLIENT)
    engine = sa.create_engine(sync_url(project.env["DATABASE_URL"]), poolclass=sa.NullPool)
    assert count_waiting(engine) == 3
    with project.serve("wsgi") as url, log_in(url, "ada") as ada:
        assert post(ada, "/lend", title="Emma", to="bob") == 204
        wait_until(lambda: count_waiting(engine) == 0, TIMEOUT)
        assert "tidegate outbox flush" not in url.output


class Tab:
    """Polls as a page does, and collects the ids of the books in its events."""

    def __init__(self, client):
        self.client = client
        self.path = find_stream(client)
        self.cursor = ""
        self.books = []

    def poll(self):
        headers = {"Last-Event-ID": self.cursor} if self.cursor else {}
        with suppress(httpx.TransportError):  # its worker was killed
            response = self.client.get(self.path, headers=headers)
            assert "Another process" not in response.text
            for line in response.text.splitlines() if response.status_code == 200 else ():
                if line.startswith("id: "):
                    self.cursor = line.removeprefix("id: ")
                elif line.startswith("data: "):
                    self._receive(json.loads(line.removeprefix("data: ")))

    def _receive(self, event):
        assert event["type"] != "state_resync_required"
        if event["type"] == "book_instance.created":
            self.books.append(event["data"]["id"])


@pytest.mark.backends
def test_three_default_workers_on_mariadb_deliver_in_order_through_kills(create_project):
    project = create_project("mariadb")
    project.set_up()
    port = free_port()
    command = f"-m gunicorn wsgi:application --workers 3 --bind 127.0.0.1:{port}".split()
    with (
        serve_command(sys.executable, *command, port=port, alive="/login", env=project.env) as url,
        log_in(url, "ada") as ada,
    ):
        master = url.process.pid
        children = Path(f"/proc/{master}/task/{master}/children")
        tab = Tab(ada)
        wait_until(lambda: tab.poll() or tab.cursor, TIMEOUT)
        for number in range(60):
            assert post(ada, "/lend", title=f"Book {number}", to="ada") == 204
            if number in (20, 40):
                os.kill(int(children.read_text().split()[0]), signal.SIGKILL)
            tab.poll()
        wait_until(lambda: tab.poll() or len(tab.books) >= 60, TIMEOUT)
        assert tab.books == list(range(1, 61))
        assert "Duplicate entry" not in url.output
