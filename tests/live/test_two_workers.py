"""Queries, membership and gateway operations under gunicorn, through the shipped client."""

import json
import random
import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx
import pytest

from tests.live.auction_site import serve_auctions
from tests.live.bidding import TIMEOUT, bid_through_faults, do, read_lots
from tests.live.helpers import on_postgres, read_stream
from tests.support.servers import read_until, wait_until

pytestmark = [pytest.mark.slow, on_postgres, pytest.mark.timeout(240)]


@contextmanager
def follow(urls):
    command = [Path(sys.executable).with_name("node"), Path(__file__).with_name("viewers.mjs")]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([*command, *urls], **pipes) as node:

        def read(replace=""):
            print(replace, file=node.stdin, flush=True)
            return json.loads(node.stdout.readline())

        yield read


@pytest.mark.parametrize("framework", ["fastapi", "flask", "django", "django-wsgi"])
def test_every_viewer_ends_equal_to_the_database(framework, database_url):
    with (
        serve_auctions(framework, database_url) as site,
        follow(f"{site.url}/lots/{n % 2}" for n in range(12)) as read,
    ):
        wait_until(lambda: all(viewer["results"] for viewer in read()), TIMEOUT)
        bid_through_faults(site, lambda: read(random.randrange(8)))
        expected = [[read_lots(database_url, auction)] for auction in (0, 1)] * 6
        assert sum(lot["price"] for lot in expected[0][0]) > 10
        wait_until(lambda: [viewer["results"][-1:] for viewer in read()] == expected, TIMEOUT)
        for n, viewer in enumerate(read()):
            assert {lot["id"] % 2 for result in viewer["results"] for lot in result} == {n % 2}
            assert "lot.updated" not in viewer["events"]
        assert read()[0]["differences"] > 0


@pytest.mark.parametrize("framework", ["fastapi", "flask", "django"])
def test_a_script_changes_membership_and_revokes(framework, database_url):
    with (
        serve_auctions(framework, database_url) as site,
        follow([f"{site.url}/teams/1"] * 6) as read,
    ):

        def wait_for_all(key, value):
            wait_until(
                lambda: all((viewer[key] or [])[-1:] == [value] for viewer in read()), TIMEOUT
            )

        wait_for_all("channels", "user:1")
        do(site, "join", 1)
        wait_for_all("channels", "team:1")
        do(site, "say", 1)
        wait_for_all("events", "said")
        with read_stream(f"{site.url}/teams/1") as frames:
            site.run("leave", 1)
            assert {frame["type"] for frame in frames} <= {"member.deleted"}  # the server ends it
        wait_for_all("channels", "user:1")
        assert "tidegate_capture_misses" in do(site, "metrics")
        site.run("revoke", 1)
        for _ in range(6):
            assert httpx.get(f"{site.url}/teams/1", timeout=TIMEOUT).json()["code"] == "revoked"


@pytest.mark.parametrize("framework", ["django", "django-wsgi"])
def test_api_views_stream_behind_tokens(framework, database_url):
    with serve_auctions(framework, database_url) as site:
        paths = "rest", "rest-atomic", "ninja/events", "rest-default"
        urls, accept = [f"{site.url}/{path}" for path in paths], {"Accept": "text/event-stream"}
        for url in urls[:3]:
            refusal = httpx.get(url, headers=accept, timeout=TIMEOUT)
            assert (refusal.status_code, "json" in refusal.headers["content-type"]) == (401, True)
        with follow(urls) as read:
            wait_until(lambda: all(viewer["channels"] for viewer in read()), TIMEOUT)
            do(site, "say", 1)
            wait_until(lambda: all(viewer["events"] == ["said"] for viewer in read()), TIMEOUT)
        if framework == "django":  # more at once than PostgreSQL has connections
            request = b"GET /teams/1 HTTP/1.0\r\nAccept: text/event-stream\r\n\r\n"
            address = "127.0.0.1", httpx.URL(site.url).port
            with ExitStack() as stack:
                crowd = [stack.enter_context(socket.create_connection(address)) for _ in range(200)]
                for client in crowd:
                    client.sendall(request)
                assert do(site, "bid") == 1
                assert all(
                    b" 200 " in read_until(client, b"\r\n\r\n", TIMEOUT)[:20] for client in crowd
                )
        do(site, "revoke", 7)
        for url in urls[:3]:
            headers = accept | {"Authorization": "Token secret"}
            assert httpx.get(url, headers=headers, timeout=TIMEOUT).status_code == 204
