"""`Live.channels`: the stream, its dependencies and the lifespan."""

import sys
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass

import httpx
import pytest
import sqlalchemy as sa
from fastapi import APIRouter, Depends, FastAPI, Response
from fastapi.testclient import TestClient
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session
from starlette.applications import Starlette

from tests.live.helpers import (
    async_url,
    count_waiting,
    next_event,
    on_postgres,
    on_sqlite,
    read_stream,
    sync_url,
    take_events,
)
from tests.live.routes import ADA, add_stream, login, publish, serve
from tests.support.ports import free_port
from tests.support.servers import serve_command, wait_until
from tidegate import Live, event
from tidegate.gateway import Grant
from tidegate.server.dashboard import Dashboard
from tidegate.testing import capture_published


def test_a_user_receives_only_the_chosen_channels(live, engine, models):
    with (
        serve(add_stream(live, FastAPI())) as url,
        read_stream(f"{url}/live?channel=user:2&from=beginning", headers=ADA) as frames,
        read_stream(f"{url}/live", headers={"user": "o'brien/x"}) as odd,
    ):
        for owner in 2, 1:
            with Session(engine) as session, session.begin():
                session.add(models.Item(id=owner, owner_id=owner))
        assert next_event(frames) == ("user:1", "item.created", {"id": 1})
        publish(live, engine, "user:o'brien/x")
        assert next(odd)["type"] == "said"
        refused = httpx.get(f"{url}/live")
        assert (refused.status_code, refused.json()) == (401, {"detail": "Log in."})
        assert httpx.post(f"{url}/live", headers=ADA).status_code == 405
        for path in "v1/publish", "v1/channels", "v1/stream":
            assert httpx.get(f"{url}/live/{path}", headers=ADA).status_code == 404


@on_sqlite
def test_routers_dependencies_and_the_own_lifespan(engine, models):
    live, steps = Live(engine), []

    @asynccontextmanager
    async def lifespan(_):
        models.Base.metadata.create_all(engine)  # no model is watched
        yield {"greeting": "hello"}
        steps.append("stopped")

    def database(response: Response):
        response.set_cookie("renewed", "1")
        with Session(engine) as session:
            session.execute(sa.select(1))
            yield session

    router = APIRouter(prefix="/rooms", dependencies=[Depends(login), Depends(database)])

    @live.channels(router, "/{room}/live")
    async def channels(room: int, session: Session = Depends(database)):  # noqa: B008
        return (f"room:{session.scalar(sa.select(key))}" for key in [room]) if room else None

    app = FastAPI(lifespan=lifespan)
    app.include_router(router, prefix="/api")
    with serve(app, root_path="/proxy") as url:
        path = f"{url}/api/rooms/7/live"
        with read_stream(path, headers=ADA) as frames:
            assert engine.pool.checkedout() == 0
            publish(live, engine, "room:7")
            assert next_event(frames) == ("room:7", "said", None)
        assert httpx.get(path).status_code == 401
        assert httpx.get(f"{url}/api/rooms/0/live", headers=ADA).status_code == 403
        assert "follow" in httpx.get(f"{path}/client.js").text
        assert httpx.get(f"{url}/openapi.json").json()["paths"] == {}
        app.dependency_overrides[login] = lambda: "anyone"
        with httpx.stream("GET", path) as response:
            assert (response.status_code, response.cookies["renewed"]) == (200, "1")
    assert steps == ["stopped"]


@on_sqlite
def test_starlette_mounted_without_a_lifespan(live, engine):
    inner, outer = Starlette(), Starlette()
    outer.mount("/inner", inner)

    @live.channels(inner, "/live")
    async def channels(request):
        return request.query_params.getlist("room")

    with (
        serve(outer) as url,
        read_stream(f"{url}/inner/live"),
        read_stream(f"{url}/inner/live?room=a") as frames,
    ):
        publish(live, engine, "a")
        assert next_event(frames) == ("a", "said", None)


@on_sqlite
def test_a_stream_ends_periodically_and_resumes(engine, models):
    live = Live(engine, metadata=models.Base.metadata, max_age=0.3)
    models.Base.metadata.create_all(engine)
    with TestClient(add_stream(live, FastAPI())) as client:
        cursor = client.get("/live", headers=ADA).text.partition("id: ")[2].split()[0]
        publish(live, engine, "user:1", "missed")
        headers = ADA | {"last-event-id": cursor}
        wait_until(lambda: "event: missed" in client.get("/live", headers=headers).text, 60)
        assert client.get("/live", headers={"last-event-id": cursor}).status_code == 401


@on_sqlite
def test_a_test_client_without_a_lifespan(engine, models):
    live = Live(engine, metadata=models.Base.metadata, max_age=0.1)
    models.Base.metadata.create_all(engine)
    client = TestClient(add_stream(live, FastAPI()))  # each request has its own event loop
    for _ in range(2):
        assert "event: stream_open" in client.get("/live", headers=ADA).text


@on_sqlite
def test_a_restart_does_not_repeat_events(live, engine):
    app = add_stream(live, FastAPI())
    for count, kind in enumerate(["first", "second"], 1):
        with serve(app) as url, read_stream(f"{url}/live", headers=ADA) as frames:
            publish(live, engine, "user:1", kind)
            assert next_event(frames) == ("user:1", kind, None)
            history = url.call(lambda: live.gateway.history("user:1"))
            assert len(history.publications) == count


@pytest.mark.parametrize("kind", ["memory", "no tables", "unreachable"])
def test_an_applications_tests_run_on_their_own_database(kind, models, tmp_path, caplog):
    url = {
        "memory": "sqlite://",
        "no tables": f"sqlite:///{tmp_path}/app.db",
        "unreachable": f"postgresql+psycopg:///app?host={tmp_path}",
    }[kind]
    live = Live(sa.create_engine(url))
    live.watch(models.Item, channel="user:{owner_id}")
    app = add_stream(live, FastAPI())
    testing = sa.create_engine(f"sqlite:///{tmp_path}/test.db")
    models.Base.metadata.create_all(testing)

    @app.post("/items")
    def create():
        with Session(testing) as session, session.begin():
            session.add(models.Item(owner_id=1))

    with TestClient(app) as client, TestClient(app), capture_published() as events:
        assert client.post("/items").status_code == 200
        assert client.get("/live", headers=ADA).status_code == 503
    testing.dispose()
    assert events == [("user:1", "item.created", {"id": 1})]
    assert caplog.text.count("Live updates are not running") == 1


def test_an_in_memory_engine_stores_its_rows(models):
    engine = sa.create_engine("sqlite://")
    live = Live(engine)
    models.Base.metadata.create_all(engine)
    publish(live, engine, "news")
    assert take_events(engine) == [("news", "said", None)]
    engine.dispose()


@on_postgres
def test_starts_once_the_tables_exist(engine, models):
    live = Live(engine, metadata=models.Base.metadata)
    with serve(add_stream(live, FastAPI())) as url:
        assert httpx.get(f"{url}/live", headers=ADA).status_code == 503
        models.Base.metadata.create_all(engine)
        with read_stream(f"{url}/live", headers=ADA) as frames, engine.connect() as connection:
            connection.execute(sa.text("SELECT tidegate_publish('user:1', 'sql', '{}')"))
            connection.commit()
            assert next_event(frames) == ("user:1", "sql", {})


@on_sqlite
def test_a_failed_start_is_retried_without_a_request(engine, models, monkeypatch):
    monkeypatch.setattr("tidegate.live.service._RETRY_SECONDS", 0.05)
    live = Live(engine, metadata=models.Base.metadata)
    with serve(add_stream(live, FastAPI())):
        models.Base.metadata.create_all(engine)
        publish(live, engine, "user:1")
        wait_until(lambda: count_waiting(engine) == 0, 60)


@on_postgres
@pytest.mark.parametrize("times", [3, pytest.param(100, marks=pytest.mark.long)])
def test_tables_can_be_recreated_while_it_runs(live, engine, models, times):
    with serve(add_stream(live, FastAPI())) as url:
        for _ in range(times):
            models.Base.metadata.drop_all(engine)
            models.Base.metadata.create_all(engine)
            publish(live, engine, "user:2")
        with read_stream(f"{url}/live", headers=ADA) as frames:
            publish(live, engine, "user:1")
            assert ("user:1", "said") in ((frame.get("channel"), frame["type"]) for frame in frames)


@on_postgres
@pytest.mark.parametrize("way", ["options", "server_settings", "metadata", "argument", "translate"])
def test_connect_args_and_schemas(database_url, engine, way):
    with engine.begin() as connection:
        connection.execute(sa.schema.CreateSchema("shop"))
    url, options = sync_url(database_url), {}
    if way == "options":
        options["connect_args"] = {"options": "-csearch_path=shop", "dbname": url.database}
        url = url.set(database="wrong")
    elif way == "translate":
        options["execution_options"] = {"schema_translate_map": {None: "shop"}}
    own = given = sa.create_engine(url, poolclass=sa.NullPool, **options)
    if way == "server_settings":
        settings = {"server_settings": {"search_path": "shop"}}
        given = create_async_engine(async_url(database_url), connect_args=settings)
        own = own.execution_options(schema_translate_map={None: "shop"})

    class Base(sa.orm.DeclarativeBase):
        metadata = sa.MetaData(schema="shop" if way == "metadata" else None)

    class Item(Base):
        __tablename__ = "items"
        id = sa.Column(sa.Integer, primary_key=True)

    live = Live(given, schema="shop" if way == "argument" else None)
    app = add_stream(live, FastAPI())
    live.watch(Item, channel="user:{id}")
    Base.metadata.create_all(own)
    with serve(app) as served, read_stream(f"{served}/live", headers=ADA) as frames:
        with Session(own) as session, session.begin():
            session.add(Item())
        assert next_event(frames) == ("user:1", "item.created", {"id": 1})
    assert set(sa.inspect(engine).get_table_names()) <= {"items"}
    Base.metadata.drop_all(own)
    assert sa.inspect(engine).get_table_names("shop") == []


@on_sqlite
def test_the_bus_the_gateway_and_the_dashboard(live, engine):
    @event("live.greeted", channel="user:{user}")
    @dataclass
    class Greeted:
        user: int

    def authorize(request, _):
        return Grant(admin=True) if "admin" in request.headers else None

    app = add_stream(live := Live(engine, authorize=authorize), FastAPI())
    app.mount("/admin", Dashboard(live.gateway))
    app.mount("/closed", Live(engine).gateway)
    with serve(app) as url, read_stream(f"{url}/live", headers=ADA) as frames:
        with engine.begin() as connection:
            live.bus.publish_sync(Greeted(1), tx=connection)
        assert next_event(frames) == ("user:1", "live.greeted", {"user": 1})
        assert httpx.get(f"{url}/admin/dashboard").status_code == 200
        assert httpx.get(f"{url}/admin/v1/streams", headers={"admin": ""}).json()["count"] == 1
        assert httpx.get(f"{url}/admin/v1/dashboard/stream").status_code == 401
        with httpx.stream("GET", f"{url}/admin/v1/dashboard/stream", headers={"admin": ""}) as got:
            assert "event: sample" in got.iter_lines()
        assert httpx.get(f"{url}/closed/v1/channels").status_code == 401
        assert httpx.get(f"{url}/closed/v1/client.js").status_code == 200
    with engine.begin() as connection:
        live.bus.publish_sync(Greeted(2), tx=connection)
    assert take_events(engine)[-1] == ("user:2", "live.greeted", {"user": 2})


APP = """
import sqlalchemy as sa
from fastapi import FastAPI
from sqlalchemy.orm import Session
from tidegate import Live

engine = sa.create_engine("sqlite:///app.db")
live, app = Live(engine), FastAPI()
sa.MetaData().create_all(engine)
live.channels(app, "/live")(lambda: ["news"])

@app.post("/{kind}")
def post(kind: str):
    with Session(engine) as session, session.begin():
        live.publish(session, "news", kind)
"""


@pytest.mark.server
def test_memory_broker_reloads_and_refuses_a_second_process(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    source = APP.replace("Live(engine)", 'Live(engine, broker="memory:")')
    (tmp_path / "app.py").write_text(source)
    command = sys.executable, "-m", "uvicorn", "app:app"
    port = free_port()
    with ExitStack() as stack:
        first = stack.enter_context(
            serve_command(*command, "--reload", f"--port={port}", port=port, alive="/docs")
        )
        with read_stream(f"{first}/live") as frames:
            (tmp_path / "app.py").write_text(source + "\n")
            assert next(frames)["data"]["errorKind"] == "draining"
        wait_until(lambda: first.output.count("startup complete") == 2, 100)
        second = stack.enter_context(serve_command(*command, "--port=0", alive="/docs"))
        refused = httpx.get(f"{second}/live")
        assert (refused.status_code, "broker=" in refused.text) == (503, True)
        assert "broker=" in second.output
        assert "broker=" not in first.output
        with read_stream(f"{first}/live") as frames:
            httpx.post(f"{second}/hello")
            assert next_event(frames) == ("news", "hello", None)


@on_sqlite
@pytest.mark.parametrize("query", ["", "?tidegate_poll=1"], ids=["stream", "poll"])
@pytest.mark.parametrize(("count", "has_cursor"), [(85, True), (200, False)])
def test_response_headers_fit_nginxs_default_buffer(live, query, count, has_cursor):
    app = FastAPI()
    live.channels(app, "/live")(lambda: [f"room:{number}" for number in range(count)])
    with serve(app) as url, httpx.stream("GET", f"{url}/live{query}", timeout=60) as response:
        assert response.status_code == 200
        assert ("last-event-id" in response.headers) == has_cursor
        assert sum(len(name + value) + 4 for name, value in response.headers.raw) < 3000
