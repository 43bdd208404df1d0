"""`Live` does not connect without the TLS options that a ``do_connect`` listener may set."""

import pytest
import sqlalchemy as sa
from fastapi import FastAPI

from tests.live.helpers import on_postgres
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
    with pytest.raises(ConfigError, match=r"TLS.*do_connect listener.*RDS IAM.*url=") as caught:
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
async def test_a_later_listener_prevents_the_start(database_url, engine, models, caplog, has_url):
    live = Live(engine, url=database_url if has_url else None)
    app = make_app(live, models)
    models.Base.metadata.create_all(engine)
    sa.event.listen(engine, "do_connect", verify_server)
    async with app.router.lifespan_context(app):
        assert live.gateway.is_running == has_url
    assert ("do_connect listener" in caplog.text) != has_url


@on_postgres
async def test_a_later_listener_prevents_a_flush(engine, models):
    live = Live(engine)
    make_app(live, models)
    models.Base.metadata.create_all(engine)
    sa.event.listen(engine, "do_connect", verify_server)
    with pytest.raises(ConfigError, match="do_connect listener"):
        await live._get_service().flush()  # as `tidegate flush` does
