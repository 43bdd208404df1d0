"""Forgotten models in SQLAlchemy: `assert_watched`, and the log of Flask's debug mode."""

import re
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import flask
import pytest
import sqlalchemy as sa
from fastapi import FastAPI
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, joinedload
from starlette.testclient import TestClient

from tests.live.helpers import async_url, on_sqlite
from tidegate import Live
from tidegate.capture.reads import find_read_tables
from tidegate.errors import ConfigError
from tidegate.testing import assert_watched

REFRESH = {"Tidegate-Refresh": "1"}


@pytest.fixture
def site():
    app, db = flask.Flask(__name__), SQLAlchemy()
    app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite://"
    db.init_app(app)
    models = {}
    for name, *parents in map(
        str.split,
        ["Team", "Board Team", "Card Board", "Comment Team Card", "Label", "Country", "Sessions"],
    ):
        attributes = {"id": sa.Column(sa.Integer, primary_key=True)}
        for parent in map(str.lower, parents):
            attributes[f"{parent}_id"] = sa.Column(sa.ForeignKey(f"{parent}.id"), nullable=False)
            attributes[parent] = db.relationship(parent.title())
        models[name] = type(name, (db.Model,), attributes)
    live = Live(db, unwatched=[models["Country"]])
    live.watch(models["Card"], "team:{@schema}:{board.team_id}")
    live.channels(app)(list)
    app.add_url_rule("/", "page", lambda: [model.query.count() for model in models.values()])
    with app.app_context():
        db.create_all()
        yield SimpleNamespace(app=app, live=live, models=models, client=app.test_client())
        db.session.remove()
        db.engine.dispose()


def test_refresh_logs_the_missing_lines_once(site, caplog):
    site.client.get("/", headers=REFRESH)
    site.app.debug = True
    site.client.get("/")
    assert not caplog.records
    for _ in range(2):
        site.client.get("/", headers=REFRESH)
    (message,) = caplog.messages
    lines = re.findall(r"live\.watch\((\w+), \"(.*)\"\)", message)
    assert lines == [
        ("Board", "team:{@schema}:{team_id}"),
        ("Comment", "team:{@schema}:{card.board.team_id}"),
        ("Label", "label:{@schema}"),
        ("Team", "team:{@schema}:{id}"),
    ]
    assert re.findall("# (.*)", message) == [
        'and add channel_name("label", SCHEMA) to the list that your live.channels function returns'
    ]
    for name, template in lines:
        site.live.watch(site.models[name], template)
    with assert_watched():
        assert site.client.get("/").status_code == 200


@on_sqlite
@pytest.mark.parametrize(
    ("watched", "suggested", "key"),
    [("user:{id}", "user:{owner_id}", "owner_id"), ("user:{name}", "user:{owner.name}", "owner")],
)
def test_suggestion_warns_of_a_nullable_key(engine, models, watched, suggested, key):
    models.User.name = sa.Column(sa.String(50), nullable=False)
    Live(engine).watch(models.User, watched)
    models.Base.metadata.create_all(engine)
    with pytest.raises(AssertionError) as failure, assert_watched(), Session(engine) as session:
        session.get(models.Item, 1)
    assert f'"{suggested}")  # rows without {key} are not announced; if' in str(failure.value)


@pytest.mark.parametrize(
    ("channel", "is_logged"), [("user:7", False), ("user:Zoë", False), ("news", True)]
)
def test_refresh_logs_a_watched_table_that_its_page_does_not_follow(
    tmp_path, models, caplog, channel, is_logged
):
    engine, app = sa.create_engine(f"sqlite:///{tmp_path}/site.db"), flask.Flask(__name__)
    live, app.debug = Live(engine), True
    live.watch(models.Item, "user:{owner_id}")
    models.Base.metadata.create_all(engine)
    live.add_templates(app.jinja_env)
    live.channels(app, "/live")(lambda: [channel])

    @app.get("/")
    def show():
        with Session(engine) as session:
            session.query(models.Item).count()
        return flask.render_template_string("{% live %}{% endlive %}")

    client = app.test_client()
    client.get("/", headers=REFRESH)  # the route's channels are not known yet
    assert client.get("/live").status_code == 200
    for _ in range(2):
        client.get("/", headers=REFRESH)
    live.close()
    engine.dispose()
    logged = [message for message in caplog.messages if "follows none" in message]
    assert len(logged) == is_logged
    assert all('items: it publishes to "user:{owner_id}"' in message for message in logged)


def test_assert_watched_sees_joins_and_raw_sql_in_any_thread(live, engine, models):
    def run(query):
        with Session(engine) as session:
            session.execute(query)

    joined = sa.select(models.Item).options(joinedload(models.Item.owner))
    for query in joined, sa.text("SELECT 1 FROM items, users"):
        with (
            pytest.raises(AssertionError) as failure,
            assert_watched(),
            ThreadPoolExecutor() as pool,
        ):
            pool.submit(run, query).result()
        assert str(failure.value).splitlines()[1:-1] == ['  users: live.watch(User, "user:{id}")']
        for ignored in models.User, models.User.__table__, "users":
            with assert_watched(ignore=[ignored]):
                run(query)


@on_sqlite
@pytest.mark.anyio
async def test_assert_watched_without_any_watch(database_url, engine, models):
    models.Base.metadata.create_all(engine)
    other = create_async_engine(async_url(database_url), poolclass=sa.NullPool)
    async with AsyncSession(other) as session:
        with pytest.raises(AssertionError, match=r"items: live.watch\(Item"), assert_watched():
            await session.get(models.Item, 1)


@pytest.mark.slow
def test_running_relay_is_not_reported(engine, models):
    app, live = FastAPI(), Live(engine, max_age=1)
    live.watch(models.User, "users")
    live.channels(app)(lambda: ["users"])
    with assert_watched():
        models.Base.metadata.create_all(engine)
        with TestClient(app) as client:
            with engine.begin() as connection:
                connection.execute(sa.insert(models.User).values(id=1))
            assert "stream_open" in client.get("/live").text


def test_own_queries_and_errors_are_not_reported(live, engine, models):
    live.watch(models.Item, "owner:{owner.id}")
    with engine.begin() as connection:
        with assert_watched():
            connection.execute(sa.insert(models.Item).values(owner_id=1))
        with pytest.raises(sa.exc.MultipleResultsFound), assert_watched():
            connection.execute(sa.select(models.User)).one()
    with pytest.raises(ConfigError, match="7 is not a table"):
        Live(engine, unwatched=[7])


@pytest.mark.parametrize(
    ("sql", "tables"),
    [
        ('SELECT x, y FROM "S"."A" t, `b` AS u ORDER BY x, y', "a b"),
        ("SELECT (SELECT 1 FROM a), x FROM (SELECT y, z FROM b) q, c", "a b c"),
        ("SELECT 1 FROM a LEFT JOIN (b JOIN c USING (x, y)) ON f(x, y), d", "a b c d"),
        ("SELECT extract(year FROM x), y IS DISTINCT FROM z, 'FROM q' FROM a -- , r", "a"),
        (
            "WITH RECURSIVE t(x, y) AS (SELECT 1 FROM a UNION SELECT x, y FROM t) SELECT 1 FROM t",
            "a",
        ),
        ("SELECT 1 FROM unnest(x) WITH ORDINALITY, LATERAL (VALUES (1), (2)) v, a", "a"),
        ("SELECT 1 FROM pg_catalog.pg_class, information_schema.tables, s.tidegate_outbox", ""),
        ("DELETE FROM a", ""),
    ],
)
def test_find_read_tables(sql, tables):
    assert find_read_tables(sql) == set(tables.split())
