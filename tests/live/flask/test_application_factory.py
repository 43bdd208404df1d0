"""A test suite with an application factory runs no handlers unasked, and piles up nothing."""

import threading
import time
from dataclasses import dataclass

import flask
import pytest
import sqlalchemy as sa
from flask_sqlalchemy import SQLAlchemy

from tests.live.helpers import on_postgres, on_sqlite
from tests.support.servers import wait_until
from tidegate import Live, event
from tidegate.testing import InterceptedBus

ROUTES = [{"pattern": "ticket.*", "transports": ["outbox", "memory"]}]


@event("ticket.sold")
@dataclass
class Sold:
    number: int


class Factory:
    """Creates applications under test. The calls of their handlers are in ``calls``."""

    def __init__(self, url):
        self.url = url
        self.db = SQLAlchemy()
        self.live = Live(self.db, routes=ROUTES)
        self.calls = []
        self.created = []

    def create_app(self, *, has_handler=True, has_own_live=False):
        db = self.db
        live = Live(db, routes=ROUTES) if has_own_live else self.live
        app = flask.Flask(__name__)
        app.config.update(SQLALCHEMY_DATABASE_URI=self.url, TESTING=True)
        db.init_app(app)
        live.channels(app)(lambda: ["news"])

        @app.post("/sell")
        def sell():
            live.bus.publish_sync(Sold(1), tx=db.session)
            db.session.commit()
            return ""

        @app.post("/sell-directly")
        def sell_directly():
            live.bus.publish_sync(Sold(1))
            return ""

        with app.app_context():
            db.create_all()
            if has_handler:
                live.bus.subscribe(Sold, self.handle, name="print")
        self.created.append((app, live))
        return app

    def handle(self, sold):
        self.calls.append(sold.number)

    def close(self):
        for app, live in self.created:
            with app.app_context():
                live.close()
                self.db.engine.dispose()


@pytest.fixture
def factory(engine):
    factory = Factory(engine.url)
    yield factory
    factory.close()


def list_threads():
    return [thread for thread in threading.enumerate() if thread.name == "tidegate"]


def poll(app):
    wait_until(lambda: app.test_client().get("/live").status_code == 200)


@on_sqlite
def test_requests_start_nothing(factory):
    client = factory.create_app().test_client()
    client.get("/missing")
    assert client.post("/sell").status_code == 200
    assert (factory.calls, list_threads()) == ([], [])


@on_sqlite
def test_an_intercepted_bus_runs_the_handlers(factory):
    app = factory.create_app()
    with InterceptedBus(factory.live.bus):
        app.test_client().post("/sell")
    assert (factory.calls, list_threads()) == ([1], [])


@on_sqlite
@pytest.mark.parametrize("start", ["poll", "publish"])
def test_a_thread_runs_no_handlers_until_the_test_asks(factory, start):
    app = factory.create_app()
    client = app.test_client()
    if start == "poll":
        poll(app)
    assert client.post("/sell-directly").status_code == 200
    time.sleep(0.5)
    assert factory.calls == []

    app.testing = False
    client.get("/missing")
    wait_until(lambda: factory.calls == [1])


@on_sqlite
def test_a_view_can_publish_after_a_close(factory):
    client = factory.create_app().test_client()
    for _ in range(2):
        assert client.post("/sell-directly").status_code == 200
        factory.live.close()


@on_sqlite
def test_the_request_of_a_server_starts_the_handlers(factory):
    client = factory.create_app().test_client()
    client.post("/sell", environ_base={"SERVER_SOFTWARE": "gunicorn"})
    wait_until(lambda: factory.calls == [1])


@on_postgres
@pytest.mark.parametrize(("has_handler", "has_own_live"), [(True, False), (False, True)])
def test_an_application_stops_the_earlier_ones(factory, engine, has_handler, has_own_live):
    def list_sessions():
        query = (
            "SELECT pid FROM pg_stat_activity "
            "WHERE datname = current_database() AND application_name = 'tidegate'"
        )
        with engine.connect() as connection:
            return set(connection.scalars(sa.text(query)))

    for _ in range(3):
        earlier = list_sessions()
        poll(factory.create_app(has_handler=has_handler, has_own_live=has_own_live))
        assert len(list_threads()) == 1
        wait_until(lambda earlier=earlier: earlier.isdisjoint(list_sessions()))


@on_sqlite
def test_two_applications_can_take_turns(factory):
    first = factory.create_app()
    poll(first)
    second = factory.create_app()
    poll(second)
    poll(first)
    threads = list_threads()
    for app in second, first:
        poll(app)
    assert len(threads) == 2
    assert list_threads() == threads
