"""Run by test_django_connections.py, in a process of their own because they configure Django."""

import gc
import os
import threading
import unittest
from urllib.parse import urlsplit
from wsgiref.simple_server import make_server

import httpx
import psycopg
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connections, transaction
from django.urls import path

from tests.events.outbox.durable import make_bus
from tests.events.outbox.support import create_tables, item
from tests.support.servers import eventually, serve_app, wait_until
from tidegate import EventBus, Gateway, StandaloneRuns
from tidegate.events.consume import threads
from tidegate.gateway import Grant

URL = os.environ["DATABASE_URL"]
parts = urlsplit(URL)
DATABASE = {
    "ENGINE": "django.db.backends.postgresql",
    "NAME": parts.path[1:],
    "USER": parts.username,
    "HOST": parts.hostname,
    "PORT": parts.port,
}
settings.configure(
    DATABASES={
        "default": DATABASE.copy(),
        "persistent": DATABASE | {"CONN_MAX_AGE": None},
        "pooled": DATABASE | {"OPTIONS": {"pool": {"min_size": 1, "max_size": 1, "timeout": 20}}},
    },
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
)
urlpatterns = []
gc.disable()  # it would hide a connection that is not closed


def select(alias, value="pg_backend_pid()"):
    with connections[alias].cursor() as cursor:
        cursor.execute(f"SELECT {value}")
        return cursor.fetchone()[0]


def is_connected(pid):
    with psycopg.connect(URL) as observer:
        return observer.execute("SELECT FROM pg_stat_activity WHERE pid = %s", [pid]).rowcount


def terminate(pid):
    with psycopg.connect(URL) as observer:
        observer.execute("SELECT pg_terminate_backend(%s)", [pid])
    wait_until(lambda: not is_connected(pid))


def is_pool_full():
    return connections["pooled"].pool.get_stats()["pool_available"] == 1


class Handlers(unittest.IsolatedAsyncioTestCase):
    def setUp(self):
        threads._IDLE_SECONDS = 600

    async def test_a_tx_handler_returns_its_connection_and_replaces_a_lost_one(self):
        bus = make_bus(await create_tables(URL))
        pids = []
        bus.subscribe("item", lambda tx: pids.append(select("pooled")), group="g")
        async with bus:
            await bus.publish(item(1))
            await eventually(lambda: pids and is_pool_full())
            terminate(pids[0])
            await bus.publish(item(2))
            await eventually(lambda: len(pids) == 2 or bus.errors)
        assert not bus.errors

    async def test_an_exiting_thread_closes_its_connection(self):
        threads._IDLE_SECONDS = 0.01
        bus = EventBus()
        pids = []
        bus.subscribe("item", lambda: pids.append(select("persistent")))
        async with bus:
            await bus.publish(item(1))
        await eventually(lambda: not is_connected(pids[0]))

    async def test_a_transaction_may_span_calls(self):
        atomic = transaction.atomic("pooled")
        ids = []

        def note_id():
            ids.append(select("pooled", "txid_current()"))

        def begin_manually():
            transaction.set_autocommit(False, "pooled")
            connections["pooled"].cursor().execute("CREATE TABLE batch ()")
            note_id()

        steps = [atomic.__enter__, note_id, note_id, lambda: atomic.__exit__(None, None, None)]
        steps += [begin_manually, note_id, lambda: transaction.commit("pooled")]
        steps.append(lambda: (transaction.set_autocommit(False, "pooled"), select("pooled")))
        bus = EventBus()
        bus.subscribe("item", lambda index: steps[index]())
        async with bus:
            await bus.publish_batch(map(item, range(len(steps))), key="k")
        assert ids[0] == ids[1] < ids[2] == ids[3]
        assert is_pool_full()


class Callbacks(unittest.TestCase):
    def test_authorize_and_presence_recover_from_lost_connections(self):
        kept = []
        obsolete = []

        def authorize(_request, channels):
            kept.extend([select("persistent"), select("pooled")])
            obsolete.append(select("default"))
            return Grant(user="ann", subscribe=channels)

        occupied = sync_to_async(lambda _: kept.append(select("default")))
        gateway = Gateway("memory:", authorize=authorize, on_channel_occupied=occupied)
        with serve_app(gateway) as url:
            for name in "abc":
                with httpx.stream("GET", f"{url}/v1/stream?channel={name}", timeout=60) as response:
                    assert response.status_code == 200
                    wait_until(lambda: len(kept) == 3 and not is_connected(obsolete[-1]))
                assert is_pool_full()
                while kept:
                    terminate(kept.pop())
        connections["pooled"].pool.check()

    def test_an_answer_that_holds_its_worker_returns_the_views_connection(self):
        runs = StandaloneRuns("memory:", framework="django")

        def generate():
            yield select("pooled", "'saved'")

        def ask(request):
            answer = runs.sync.start("chat", generate(), user=select("pooled"))
            return answer.sync.stream(request, media_type="text/plain")

        urlpatterns.append(path("", ask))
        with make_server("127.0.0.1", 0, get_wsgi_application()) as server:
            threading.Thread(target=server.handle_request, daemon=True).start()
            assert httpx.get(f"http://127.0.0.1:{server.server_port}", timeout=60).text == "saved"
