"""The handlers of `live.bus` are retried, deduplicated and started, and never wait in vain."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack
from dataclasses import dataclass

import anyio
import flask
import httpx
import pytest
import sqlalchemy as sa
from fastapi import APIRouter, FastAPI
from fastapi.testclient import TestClient
from flask_sqlalchemy import SQLAlchemy
from litestar import Litestar, get

from tests.live.helpers import on_sqlite
from tests.support.servers import wait_until
from tidegate import Live, event
from tidegate.errors import ConfigError, InboxRetentionTooShort, InvalidConfig
from tidegate.events import RawEvent, Retry
from tidegate.testing import InterceptedBus

HANDLERS = ["outbox", "memory"]
ROUTES = [{"pattern": "parcel.*", "transports": HANDLERS}]
SECONDS = 60


@event("parcel.paid", key="number")
@dataclass
class Paid:
    number: int


@event("parcel.sent", channel="parcel:{number}")
@dataclass
class Sent:
    number: int


class Shop:
    """An application with one handler, whose calls are in ``calls``."""

    def __init__(self, engine, **options):
        self.engine = engine
        self.metadata = sa.MetaData()
        self.live = Live(engine, metadata=self.metadata, **{"routes": ROUTES, **options})
        self.calls = []

    def subscribe(self, **options):
        self.live.bus.subscribe(Paid, self.handle, name="ship", **options)

    def handle(self, paid):
        self.calls.append(paid.number)

    def pay(self, number=1, **options):
        with self.engine.begin() as connection:
            self.live.bus.publish_sync(Paid(number), tx=connection, **options)

    def add_channels(self, app):
        def channels() -> None:
            return None

        self.live.channels(app, "/live")(channels)
        return app

    def wait_for(self, *numbers):
        wait_until(lambda: self.calls == [*numbers], SECONDS)


@pytest.fixture
def create_shop(engine):
    shops = []

    def create(**options):
        shops.append(Shop(engine, **options))
        shops[-1].metadata.create_all(engine)
        return shops[-1]

    yield create
    for shop in shops:
        shop.live.close()


@pytest.fixture
def shop(create_shop):
    shop = create_shop()
    shop.subscribe()
    return shop


def mount(app):
    site = FastAPI()
    site.mount("/api", app)
    return site


def has_thread():
    return any(thread.name == "tidegate" for thread in threading.enumerate())


# Retries and the inbox


@on_sqlite
def test_a_handler_is_retried_by_default(create_shop):
    shop = create_shop()

    @shop.live.bus.on(Paid, name="ship")
    def ship(paid):
        shop.calls.append(paid.number)
        if len(shop.calls) == 1:
            raise ConnectionError

    with TestClient(shop.add_channels(FastAPI())):
        shop.pay()
        shop.wait_for(1, 1)


@on_sqlite
@pytest.mark.parametrize(("transports", "attempts"), [(HANDLERS, 10), (["memory"], 1)])
def test_only_the_outbox_gives_ten_attempts(create_shop, transports, attempts):
    shop = create_shop(routes=[{"pattern": "parcel.paid", "transports": transports}])
    shop.live.bus.subscribe(Paid, lambda paid: shop.calls.append(paid) or 1 / 0)
    with pytest.raises(ZeroDivisionError), InterceptedBus(shop.live.bus):
        shop.live.bus.publish_sync(Paid(1))
    assert len(shop.calls) == attempts


def test_an_id_is_handled_once_and_traced(create_shop):
    shop = create_shop()
    shop.subscribe(deduplicate=True)
    admin = shop.live.bus.transports["outbox"].admin
    with TestClient(shop.add_channels(FastAPI())) as client:
        shop.pay(1, id="a")
        shop.pay(1, id="a")
        shop.pay(1, id="b")

        def is_finished():
            entries = client.portal.call(admin.trace, "b")
            return ("finished", "ship") in [(entry.state, entry.handler) for entry in entries]

        wait_until(is_finished, SECONDS)
    assert shop.calls == [1, 1]


@on_sqlite
def test_inbox_retention_allows_longer_retries(create_shop):
    brief = create_shop()
    long = create_shop(inbox_retention="30d")
    for shop in brief, long:
        shop.subscribe(deduplicate=True, retry=Retry(attempts=300))
    with pytest.raises(InboxRetentionTooShort), InterceptedBus(brief.live.bus):
        pass
    with InterceptedBus(long.live.bus):
        pass
    with pytest.raises(ConfigError, match="retention"):
        create_shop(inbox_retention="long")


# Refused handlers


def build_refused_release(create_shop, error):
    """Return a release with a refused handler beside `Shop.handle`, and the name that it had."""
    old = create_shop()
    new = create_shop()

    def mail(paid):
        old.calls.append(paid.number)

    def renamed(paid):
        new.calls.append("refused")

    old.live.bus.subscribe(Paid, mail)
    with TestClient(old.add_channels(FastAPI())):
        old.pay(0)
        old.wait_for(0)
    name = old.live.bus.subscriptions[0].name
    if error is InvalidConfig:
        new.live.bus.subscribe(Paid, renamed)
    else:
        retry = Retry(attempts=300)
        new.live.bus.subscribe(Paid, renamed, name=name, deduplicate=True, retry=retry)
    new.subscribe()
    return new, name


@on_sqlite
@pytest.mark.parametrize("error", [InvalidConfig, InboxRetentionTooShort])
def test_a_refused_handler_fails_the_lifespan(create_shop, error):
    shop, _ = build_refused_release(create_shop, error)
    with pytest.raises(error), TestClient(shop.add_channels(FastAPI())):
        pass


@on_sqlite
@pytest.mark.parametrize("error", [InvalidConfig, InboxRetentionTooShort])
@pytest.mark.parametrize("host", ["flask", "mounted"])
def test_without_a_lifespan_only_the_refused_handler_waits(create_shop, caplog, host, error):
    shop, name = build_refused_release(create_shop, error)
    with ExitStack() as stack:
        if host == "flask":
            shop.add_channels(flask.Flask(__name__)).test_client().get("/")
        else:
            stack.enter_context(TestClient(mount(shop.add_channels(FastAPI())))).get("/api/")
        shop.pay(1)
        shop.wait_for(1)
        assert shop.live.gateway.is_running
    shop.live.close()
    assert caplog.text.count("was refused, and does not run") == 1

    fixed = create_shop()
    fixed.live.bus.subscribe(Paid, fixed.handle, name=name)
    with TestClient(fixed.add_channels(FastAPI())):
        fixed.wait_for(1)


# The start


def test_any_request_to_flask_starts_the_handlers(shop):
    app = shop.add_channels(flask.Flask(__name__))
    shop.pay()
    app.test_client().get("/missing")
    shop.wait_for(1)


@on_sqlite
def test_a_blueprint_starts_them_again_after_a_close(shop):
    app = flask.Flask(__name__)
    app.register_blueprint(shop.add_channels(flask.Blueprint("live", __name__)))
    for number in 1, 2:
        shop.pay(number)
        app.test_client().get("/missing")
        shop.wait_for(*range(1, number + 1))
        shop.live.close()


@on_sqlite
@pytest.mark.parametrize("has_tx", [True, False])
def test_a_flask_view_that_publishes_needs_no_channels(shop, has_tx):
    app = flask.Flask(__name__)

    @app.post("/pay")
    def pay():
        shop.pay() if has_tx else shop.live.bus.publish_sync(Paid(1))
        return ""

    assert app.test_client().post("/pay").status_code == 200
    shop.wait_for(1)


@on_sqlite
def test_a_handler_can_use_flask_sqlalchemy(engine):
    db = SQLAlchemy()
    live = Live(db, routes=ROUTES)

    class Invoice(db.Model):
        id = db.Column(db.Integer, primary_key=True)

    def write_invoice(paid):
        db.session.add(Invoice(id=paid.number))
        db.session.commit()

    app = flask.Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = engine.url
    db.init_app(app)
    app.get("/count")(lambda: str(db.session.query(Invoice).count()))
    with app.app_context():
        db.create_all()
        live.bus.subscribe(Paid, write_invoice, name="invoice", concurrency=2)
        for number in 1, 2, 3:
            live.bus.publish_sync(Paid(number), tx=db.session)
        db.session.commit()
    try:
        wait_until(lambda: app.test_client().get("/count").text == "3", SECONDS)
    finally:
        with app.app_context():
            live.close()
            db.engine.dispose()


@on_sqlite
def test_a_failed_start_is_retried_and_fails_no_request(engine, caplog):
    shop = Shop(engine)
    shop.subscribe()
    app = shop.add_channels(flask.Flask(__name__))
    try:
        assert app.test_client().get("/missing").status_code == 404
        wait_until(lambda: "Live updates are not running" in caplog.text, SECONDS)
        shop.metadata.create_all(engine)
        shop.pay()
        shop.wait_for(1)
    finally:
        shop.live.close()


def test_any_request_to_a_mounted_application_starts_them_in_its_loop(create_shop):
    shop = create_shop()

    @shop.live.bus.on(Paid, name="ship")
    async def ship(_paid):
        shop.calls.append(asyncio.get_running_loop())

    shop.pay()
    with TestClient(mount(shop.add_channels(FastAPI()))) as client:
        client.get("/api/missing")
        shop.wait_for(client.portal.call(asyncio.get_running_loop))


@on_sqlite
def test_a_mounted_litestar_starts_them(shop):
    @get("/health")
    async def health() -> str:
        return "ok"

    shop.pay()
    with TestClient(mount(shop.add_channels(Litestar([health], logging_config=None)))) as client:
        client.get("/api/health")
        shop.wait_for(1)


@on_sqlite
@pytest.mark.parametrize("path", ["/sync", "/sync-alone", "/async", "/async-alone"])
def test_a_route_of_the_parent_that_publishes_starts_them(shop, path):
    api = FastAPI()
    api.include_router(shop.add_channels(APIRouter()))
    site = mount(api)
    site.post("/sync")(lambda: shop.pay())  # noqa: PLW0108 - without its parameters
    site.post("/sync-alone")(lambda: len(shop.live.bus.publish_sync(Paid(1))))

    @site.post("/async")
    async def pay():
        with shop.engine.begin() as connection:
            await shop.live.bus.publish(Paid(1), tx=connection)

    @site.post("/async-alone")
    async def pay_alone():
        await shop.live.bus.publish_batch([Paid(1)])

    with TestClient(site) as client:
        client.post(path).raise_for_status()
        shop.wait_for(1)


@on_sqlite
def test_requests_with_a_loop_each_can_publish(shop):
    app = shop.add_channels(FastAPI())
    app.post("/pay")(lambda: shop.pay())  # noqa: PLW0108 - without its parameters
    for _ in range(3):
        TestClient(app).post("/pay").raise_for_status()


@on_sqlite
def test_scripts_that_publish_start_nothing(shop):
    app = shop.add_channels(flask.Flask(__name__))
    shop.add_channels(FastAPI())

    async def script():
        shop.pay()
        await anyio.to_thread.run_sync(shop.pay)
        await asyncio.sleep(0)
        return len(asyncio.all_tasks())

    app.cli.command("pay")(lambda: shop.pay())  # noqa: PLW0108 - without its parameters
    shop.pay()
    with app.test_request_context():
        shop.pay()
    assert app.test_cli_runner().invoke(args=["pay"]).exit_code == 0
    assert asyncio.run(script()) == 1
    assert not has_thread()


@on_sqlite
def test_requests_start_nothing_without_handlers(create_shop):
    shop = create_shop()
    shop.pay()
    shop.add_channels(flask.Flask(__name__)).test_client().get("/missing")
    with TestClient(mount(shop.add_channels(FastAPI()))) as client:
        client.get("/api/missing")
        assert not shop.live.gateway.is_running
    assert not has_thread()


@on_sqlite
def test_requests_start_nothing_while_a_test_intercepts_the_bus(shop):
    app = shop.add_channels(flask.Flask(__name__))
    app.post("/pay")(lambda: shop.pay() or "")
    with InterceptedBus(shop.live.bus):
        app.test_client().post("/pay")
    assert (shop.calls, has_thread()) == ([1], False)


MOUNTED = """
import asyncio, socket, sys
import sqlalchemy as sa, uvicorn
from fastapi import FastAPI
from tidegate import Live
from tidegate.events import RawEvent

engine = sa.create_engine(sys.argv[1])
live = Live(engine, routes=[{"pattern": "parcel.*", "transports": ["outbox", "memory"]}])
sa.MetaData().create_all(engine)
site, api = FastAPI(), FastAPI()
live.channels(api, "/live")(lambda: None)
site.mount("/api", api)

@live.bus.on("parcel.paid", name="ship")
async def ship(_paid):
    print("began", flush=True)
    await asyncio.sleep(2)
    print("ended", flush=True)

@api.post("/pay")
async def pay():
    await live.bus.publish(RawEvent("parcel.paid", {}))

listener = socket.create_server(("127.0.0.1", 0))
print(listener.getsockname()[1], flush=True)
uvicorn.Server(uvicorn.Config(site, log_level="error")).run([listener])
"""


@on_sqlite
def test_a_mounted_application_finishes_its_job_at_sigterm(engine):
    command = [sys.executable, "-c", MOUNTED, str(engine.url)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        watchdog = threading.Timer(SECONDS, server.kill)
        watchdog.start()
        try:
            port = int(server.stdout.readline())
            httpx.post(f"http://127.0.0.1:{port}/api/pay", timeout=SECONDS).raise_for_status()
            assert server.stdout.readline() == "began\n"
            os.kill(server.pid, signal.SIGTERM)
            assert server.stdout.read() == "ended\n"
        finally:
            watchdog.cancel()
            server.kill()
    with engine.connect() as connection:
        assert connection.scalar(sa.text("SELECT count(*) FROM tidegate_outbox_job")) == 0


# Refusals


@on_sqlite
@pytest.mark.parametrize("change", ["created", "updated", "deleted", "changed"])
@pytest.mark.parametrize("routes", [[], [{"pattern": "item.*", "transports": HANDLERS}]])
def test_a_handler_of_a_watched_type_is_refused(create_shop, models, routes, change):
    live = create_shop(routes=routes).live
    live.watch(models.Item, "items")
    with pytest.raises(InvalidConfig, match=rf"item\.{change}, but a watched model"):
        live.bus.subscribe(f"item.{change}", lambda _item: None)
    assert not live.bus.subscriptions


@on_sqlite
def test_a_later_watch_is_refused_unless_it_has_another_name(create_shop, models):
    live = create_shop(routes=[{"pattern": "item.*", "transports": HANDLERS}]).live
    live.bus.subscribe("item.created", lambda _item: None)
    with pytest.raises(InvalidConfig, match="another name="):
        live.watch(models.Item, "items")
    live.watch(models.Item, "items", name="item_row")


@on_sqlite
@pytest.mark.parametrize("pattern", ["item.*", "*", "item.sold", "item.part.created"])
def test_other_handlers_beside_a_watched_model_are_accepted(create_shop, models, pattern):
    live = create_shop(routes=[{"pattern": "item.*", "transports": HANDLERS}]).live
    live.watch(models.Item, "items")
    live.bus.subscribe(pattern, lambda _item: None)


def handle_sent(sent: Sent):
    pass


@on_sqlite
@pytest.mark.parametrize("events", [Sent, "parcel.sent", "parcel.*"])
def test_a_handler_whose_route_bypasses_browsers_is_refused(create_shop, events):
    with pytest.raises(InvalidConfig, match='also names "live"'):
        create_shop().live.bus.subscribe(events, handle_sent)


@on_sqlite
def test_a_publish_whose_route_bypasses_browsers_is_refused(shop, engine):
    with engine.begin() as connection:
        with pytest.raises(InvalidConfig, match='also names "live"'):
            shop.live.bus.publish_sync(Sent(1), tx=connection)
        shop.live.bus.publish_sync(Paid(1), tx=connection)
        shop.live.bus.publish_sync(RawEvent("parcel.lost", {}), tx=connection)


@on_sqlite
def test_a_route_that_names_live_is_accepted(create_shop, engine):
    routes = [{"pattern": "parcel.sent", "transports": [*HANDLERS, "live"]}, *ROUTES]
    bus = create_shop(routes=routes).live.bus
    bus.subscribe(Sent, handle_sent)
    with engine.begin() as connection:
        bus.publish_sync(Sent(1), tx=connection)
