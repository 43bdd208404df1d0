"""Where the marks of refreshes and streams start and end."""

import contextvars
import json

import flask
import httpx
import pytest
import sqlalchemy as sa
from fastapi import FastAPI
from sqlalchemy.orm import Session

from tests.live.helpers import list_event_sources, on_sqlite, read_stream
from tests.support.servers import serve_app
from tidegate.gateway.publish.side_effects import choose_mark

pytestmark = on_sqlite


def test_a_stream_that_ends_itself_is_logged(live, engine, caplog):
    @live.channels(app := FastAPI(), "/seen")
    def choose():
        with engine.begin() as connection:
            live.publish(connection, "user:1", "user.seen", reauthorize=True)
        return ["user:1"]

    with serve_app(app) as url:
        for _ in range(2):
            httpx.get(f"{url}/seen", timeout=60)  # it returns, so the mark has not kept it open
    (message,) = [message for message in caplog.messages if "/seen" in message]
    assert "reauthorize" in message
    assert "ignore=" in message


def test_a_task_that_outlives_the_opening_has_no_mark(live):
    contexts = []

    @live.channels(app := FastAPI())
    async def choose():
        contexts.append(contextvars.copy_context())
        return ["user:1"]

    with serve_app(app) as url, read_stream(f"{url}/live"):
        assert contexts[0].run(choose_mark, "later", reauthorize=False) == 0


@pytest.mark.parametrize("has_outer_context", [False, True])
def test_flask_marks_a_commit_at_teardown_but_no_later_one(live, engine, models, has_outer_context):
    app = flask.Flask(__name__)
    live.add_templates(app.jinja_env)

    def write(*_):
        with Session(engine) as session, session.begin():
            session.add(models.Item(owner_id=1))

    (app.teardown_request if has_outer_context else app.teardown_appcontext)(write)
    app.get("/")(lambda: flask.render_template_string('{% live url="/live" %}{% endlive %}'))

    def visit_twice():
        for _ in range(2):
            app.test_client().get("/", headers={"Tidegate-Refresh": "1"})
        write()

    if has_outer_context:
        with app.app_context():
            visit_twice()
    else:
        visit_twice()
    with engine.connect() as connection:
        queries = (f"SELECT frame FROM {table} ORDER BY id" for table in list_event_sources(engine))
        frames = [frame for query in queries for frame in connection.scalars(sa.text(query))]
    is_marked = [
        "tidegatesideeffect" in json.dumps(json.loads(frame)).replace("-", "") for frame in frames
    ]
    assert is_marked == [True, True, False]
