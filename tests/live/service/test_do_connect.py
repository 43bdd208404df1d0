"""`Live` does not connect without the TLS options that a ``do_connect`` listener may set."""

from contextlib import nullcontext

import flask
import psycopg
import pytest
import sqlalchemy as sa
from fastapi import FastAPI
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy.orm import Session

from tests.live.helpers import item, on_postgres, sync_url, take_events
from tests.support.ports import free_port
from tidegate import Live
from tidegate.errors import ConfigError

pytestmark = pytest.mark.slow


def verify_server(_dialect, _record, _arguments, options):
    options["sslmode"] = "verify-full"


def make_app(live, models):
    app = FastAPI()
    live.watch(models.Item, channel="user:{owner_id}")
    live.channels(app, "/live")(lambda: ["user:7"])
    return app


@pytest.mark.parametrize("driver", ["postgresql+psycopg", "mysql+pymysql"])
def test_a_listener_needs_a_url(driver):
    url = f"{driver}://app:secret@127.0.0.1/shop"
    engine = sa.create_engine(url)
    sa.event.listen(engine, "connect", lambda _connection, _record: None)
    Live(engine)
    sa.event.listen(engine, "do_connect", verify_server)
    with pytest.raises(ConfigError, match=r"TLS.*do_connect listener.*url=.*RDS IAM") as caught:
        Live(engine)
    assert "secret" not in str(caught.value)
    Live(engine, url=url)


async def test_a_listener_on_sqlite_needs_no_url(tmp_path, models):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sa.NullPool)
    sa.event.listen(engine, "do_connect", lambda _d, _r, _a, options: options.update(timeout=9))
    live = Live(engine)
    app = make_app(live, models)
    models.Base.metadata.create_all(engine)
    async with app.router.lifespan_context(app):
        assert live.gateway.is_running


@on_postgres
@pytest.mark.parametrize("has_url", [False, True])
async def test_a_later_listener_fails_the_startup(database_url, engine, models, has_url):
    live = Live(engine, url=database_url if has_url else None)
    app = make_app(live, models)
    models.Base.metadata.create_all(engine)
    sa.event.listen(engine, "do_connect", verify_server)
    with nullcontext() if has_url else pytest.raises(ConfigError, match="do_connect listener"):
        async with app.router.lifespan_context(app):
            assert live.gateway.is_running


@on_postgres
async def test_a_later_listener_prevents_a_flush_and_a_worker(engine, models):
    live = Live(engine)
    make_app(live, models)
    models.Base.metadata.create_all(engine)
    sa.event.listen(engine, "do_connect", verify_server)
    with pytest.raises(ConfigError, match="do_connect listener"):
        await live._get_service().flush()  # as `tidegate outbox flush` does
    with pytest.raises(ConfigError, match="do_connect listener"):
        await live.bus.start()


@pytest.mark.parametrize("driver", ["postgresql+psycopg", "mysql+pymysql"])
async def test_a_later_listener_prevents_reading_dead_letters(driver):
    engine = sa.create_engine(f"{driver}://app@127.0.0.1:{free_port()}/shop")
    live = Live(engine)
    sa.event.listen(engine, "do_connect", verify_server)
    with pytest.raises(ConfigError, match="do_connect listener"):
        await live.bus.dlq.list()


@on_postgres
@pytest.mark.parametrize("cause", ["do_connect", "creator"])
def test_flask_writes_commit_with_their_events(database_url, engine, models, caplog, cause):
    db, app = SQLAlchemy(model_class=models.Base), flask.Flask(__name__)
    live = Live(db)
    live.watch(models.Item, channel="user:{owner_id}")
    live.channels(app, "/live")(lambda: ["user:7"])
    models.Base.metadata.create_all(engine)
    options = {"poolclass": sa.NullPool}
    if cause == "creator":
        options["creator"] = lambda: psycopg.connect(database_url)
    app.config.update(SQLALCHEMY_DATABASE_URI=engine.url, SQLALCHEMY_ENGINE_OPTIONS=options)
    db.init_app(app)
    with app.app_context():
        if cause == "do_connect":
            sa.event.listen(db.engine, "do_connect", lambda *_: None)
        db.session.add_all([models.User(id=7), models.Item(id=1, owner_id=7)])
        db.session.flush()
        live.publish(db.session, "user:7", "said", "hello")
        db.session.commit()
    assert sorted(take_events(engine)) == [item("created", 7), ("user:7", "said", "hello")]
    assert app.test_client().get("/live").status_code == 503
    live.close()
    assert "cannot see the TLS settings" in caplog.text


@on_postgres
@pytest.mark.parametrize("has_listener", [False, True])
def test_a_write_opens_no_connection_that_ignores_a_listener(database_url, models, has_listener):
    # Outside `public`, the first write asks on Tidegate's own connection where the relay reads.
    arguments = {"options": "-csearch_path=shop"}
    engine = sa.create_engine(sync_url(database_url), connect_args=arguments, poolclass=sa.NullPool)
    Live(engine).watch(models.Item, channel="user:{owner_id}")
    if has_listener:
        sa.event.listen(engine, "do_connect", lambda *_: None)
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE SCHEMA shop")
        models.Base.metadata.create_all(connection)
        connection.exec_driver_sql("CREATE TABLE public.tidegate_outbox (LIKE tidegate_outbox)")
    drivers = set()

    def note_driver(connection, _record):
        drivers.add(type(connection).__module__)

    with Session(engine) as session:
        session.add_all([models.User(id=7), models.Item(id=1, owner_id=7)])
        sa.event.listen(sa.Pool, "connect", note_driver)
        try:
            session.commit()
        finally:
            sa.event.remove(sa.Pool, "connect", note_driver)
    assert any("asyncpg" in name for name in drivers) != has_listener
    assert take_events(engine) == [item("created", 7)]
