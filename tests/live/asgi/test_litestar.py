"""`Live` in a Litestar application."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Any

import httpx
import jinja2
import pytest
import sqlalchemy as sa
from litestar import Litestar, Request, Router, get
from litestar.config.compression import CompressionConfig
from litestar.datastructures import CacheControlHeader
from litestar.exceptions import NotAuthorizedException
from litestar.middleware import AbstractAuthenticationMiddleware, AuthenticationResult
from litestar.response import Redirect
from litestar.testing import AsyncTestClient, TestClient
from sqlalchemy.orm import Session

from tests.live.helpers import item, next_event, on_sqlite, read_stream
from tests.support.servers import serve_app
from tidegate import Live
from tidegate.errors import ConfigError
from tidegate.gateway import Grant

pytestmark = on_sqlite
# For tests whose own dependencies are declared as every supported version understands them.
inferred_dependencies = pytest.mark.filterwarnings("ignore::DeprecationWarning")


def create_app(*handlers, **options):
    return Litestar(handlers, logging_config=None, debug=True, **options)


@pytest.fixture
def brief(engine, models):
    """Its streams end soon, because Litestar's test clients wait for the whole response."""
    live = Live(engine, metadata=models.Base.metadata, max_age=0.2)
    models.Base.metadata.create_all(engine)
    return live


@pytest.fixture
def session_app(engine):
    def open_session():
        with Session(engine) as session:
            yield session

    return create_app(
        dependencies={"session": open_session},
        compression_config=CompressionConfig("gzip", minimum_size=1),
    )


@inferred_dependencies
@pytest.mark.parametrize("server", [{}, {"http": "h11"}], ids=["detached", "asgi"])
def test_a_stream_holds_no_dependency(live, engine, models, session_app, server):
    @live.channels(session_app, "/{user:int}/live")
    def channels(session: Session, user: int):
        return (f"user:{session.get(models.User, key).id}" for key in [user])

    with serve_app(session_app, **server) as url, read_stream(f"{url}/2/live") as frames:
        assert engine.pool.checkedout() == 0
        with Session(engine) as session, session.begin():
            session.add_all([models.Item(id=1, owner_id=1), models.Item(id=2, owner_id=2)])
        assert next_event(frames) == item("created", 2, 2)


@inferred_dependencies
def test_more_clients_than_connections_open_at_once(live, session_app):
    @live.channels(session_app)
    def channels(session: Session):
        return [f"user:{session.scalar(sa.select(1))}"]

    together = threading.Barrier(60, timeout=60)

    def connect(_):
        together.wait()
        with client.stream("GET", f"{url}/live") as response:
            together.wait()
            return response.status_code

    with (
        serve_app(session_app) as url,
        httpx.Client(timeout=60) as client,
        ThreadPoolExecutor(together.parties) as pool,
    ):
        assert set(pool.map(connect, range(together.parties))) == {200}


def test_login_and_guards_protect_the_stream_but_not_the_scripts(brief):
    class Login(AbstractAuthenticationMiddleware):
        async def authenticate_request(self, connection):
            if "user" not in connection.headers:
                raise NotAuthorizedException
            return AuthenticationResult(connection.headers["user"], None)

    def reject_eve(connection, _):
        if connection.user == "eve":
            raise NotAuthorizedException

    router = Router("/api", route_handlers=[], guards=[reject_eve])

    @brief.channels(router)
    async def channels(request: Request):
        others = {"bob": None, "kim": Redirect("/terms")}
        return others.get(request.user, Grant(user=request.user, subscribe=["user:{sub}"]))

    app = create_app(router, middleware=[Login], compression_config=CompressionConfig("gzip"))
    with TestClient(app) as client:
        assert client.get("/api/live").status_code == 401
        for user, status in {"eve": 401, "bob": 403, "kim": 302, "ada": 200}.items():
            response = client.get("/api/live", headers={"user": user}, follow_redirects=False)
            assert response.status_code == status
        assert "user:ada" in response.text
        assert response.headers["content-encoding"] == "identity"
        for script in "/api/live/client.js", "/api/live/live.js":
            headers = client.get(script).headers
            assert headers["content-type"].startswith("text/javascript")
            assert client.get(script, headers={"if-none-match": headers["etag"]}).status_code == 304
    assert not app.openapi_schema.paths


def test_the_application_adds_headers_but_cannot_allow_caching(brief):
    async def renew(response):
        response.set_cookie("login", "renewed")
        return response

    app = create_app(
        after_request=renew,
        response_headers={"X-Site": "shop"},
        cache_control=CacheControlHeader(max_age=60),
    )
    brief.channels(app)(lambda: ["news"])
    with TestClient(app) as client:
        response = client.get("/live")
    assert (response.cookies["login"], response.headers["x-site"]) == ("renewed", "shop")
    assert response.headers["content-type"] == "text/event-stream"
    assert "max-age" not in response.headers["cache-control"]


def test_live_runs_inside_the_applications_lifespan(engine, models, caplog):
    live, relays = Live(engine, broker="memory:", metadata=models.Base.metadata), []

    def count_relays():
        with engine.connect() as connection:
            relays.append(connection.scalar(sa.text("SELECT count(*) FROM tidegate_outbox_relay")))

    @asynccontextmanager
    async def lifespan(_):
        yield
        count_relays()

    app = create_app(
        lifespan=[lifespan], on_startup=[lambda: models.Base.metadata.create_all(engine)]
    )
    live.channels(app)(lambda: ["news"])
    with TestClient(app):
        count_relays()
    assert relays == [1, 0]
    assert "not running" not in caplog.text


async def test_factories_and_test_clients_share_one_live(brief):
    first, second = apps = create_app(), create_app()
    for app in apps:
        brief.channels(app)(lambda: ["news"])
        brief.channels(app, "/other")(lambda: ["other"])
    with TestClient(first) as client:
        with TestClient(second) as nested:
            assert nested.get("/live/client.js").status_code == 200
        assert "stream_open" in client.get("/live").text
    for app in apps:
        async with AsyncTestClient(app) as client:
            assert "stream_open" in (await client.get("/other")).text


def test_the_application_runs_without_the_tables(engine, caplog):
    app = create_app()
    Live(engine, metadata=sa.MetaData()).channels(app)(lambda: ["news"])
    with TestClient(app) as client:
        assert client.get("/live").status_code == 503
    assert "after the import of the module that calls `live.watch`" in caplog.text


def test_a_block_finds_its_route(brief):
    environment = jinja2.Environment(autoescape=True)
    brief.add_templates(environment)

    @get("/teams/{team:str}")
    async def page(request: Request) -> Any:
        return environment.from_string("{% live %}<p>{% endlive %}").render(request=request)

    app = create_app(page)
    brief.channels(app, "/teams/{team:str}/live")(lambda: ["news"])
    brief.channels(app, "/users/{user:int}/live")(lambda: ["news"])
    with TestClient(app) as client:
        assert "/teams/a%20b/live/live.js" in client.get("/teams/a b/").text


def test_a_path_needs_its_slash(brief):
    with pytest.raises(ConfigError, match="Start it with a slash"):
        brief.channels(create_app(), "live")
