"""`stream` in a project's own views."""

import sqlite3
from contextlib import closing
from pathlib import Path

import httpx
import pytest

from tests.django_live.project import TIMEOUT

pytestmark = [pytest.mark.server, pytest.mark.timeout(600)]

VIEWS = """
from asgiref.sync import sync_to_async
from django.contrib.auth.models import Permission
from django.utils import translation
from tidegate.django import bind, get_gateway, query, stream

unread = []  # keeps them from the garbage collector, as a traceback does

@query("list")
def read_one():
    unread.append(rows := Permission.objects.order_by().iterator(chunk_size=1))
    next(rows)
    return "one row"

@query("list")
async def read_one_async():
    return await sync_to_async(read_one)()

def first(request, kind):
    return stream(request, [bind(read_one_async if kind == "async" else read_one)])

def news(request):
    with translation.override("de"):  # like a tenant that the view selects
        return stream(request, (f"{key}:{translation.get_language()}" for key in ["news", "café"]))

def leave(request):
    get_gateway().sync.publish("user:1", "left", reauthorize=True)
    get_gateway().sync.publish("user:1", "said")
    get_gateway().sync.channel("user:1")
    return stream(request, ["user:1"])

urlpatterns[:0] = [path("news", news), path("leave", leave), path("first/<kind>", first)]
"""


@pytest.fixture
def url(create_project):
    project = create_project("sqlite")
    project.set_up()
    with Path("urls.py").open("a") as urls:
        urls.write(VIEWS)
    with project.serve("runserver") as url:
        yield url


def read_first_frame(url):
    with httpx.stream("GET", url, timeout=TIMEOUT) as response:
        assert response.status_code == 200
        return next((line for line in response.iter_lines() if line.startswith("data:")), None)


def test_lazy_channels_are_read_inside_an_atomic_view(url):
    opening = read_first_frame(f"{url}/news")
    assert '"news:de"' in opening
    assert '"café:de"' in opening  # it is stored as a hash


def test_an_event_during_the_authorization_of_the_first_stream_counts(url):
    assert read_first_frame(f"{url}/leave") is None


@pytest.mark.parametrize("kind", ["sync", "async"])
def test_a_querys_unread_rows_leave_no_lock(url, kind):
    with httpx.stream("GET", f"{url}/first/{kind}", timeout=TIMEOUT) as response:
        assert any('"one row"' in line for line in response.iter_lines())
    with closing(sqlite3.connect("library.db", timeout=30)) as connection:
        assert connection.execute("PRAGMA journal_mode").fetchone() == ("delete",)
        connection.execute("BEGIN EXCLUSIVE")  # waits for all readers
