"""The server of the to-do lists in js/examples, in FastAPI and in Flask."""

import os
import sys
from contextlib import contextmanager

import sqlalchemy as sa

from tests.support.ports import free_port
from tests.support.servers import serve_command
from tidegate import Live, bind

MODULE = "tests.browser.todo_site"
PAGE = "<!doctype html><ul></ul><button>Load more</button><main></main>"
ROWS = 50


@contextmanager
def serve_todos(server, folder):
    """Run two workers of "uvicorn", "gunicorn" or "gunicorn-push"."""
    database_url = f"sqlite:///{folder}/todos.db"
    port = free_port()
    engine, _, todos = build_database(database_url)
    todos.metadata.create_all(engine)
    with engine.begin() as connection:
        rows = [{"id": n, "title": f"Todo {n}", "done": False} for n in range(1, ROWS + 1)]
        connection.execute(sa.insert(todos), rows)
    engine.dispose()
    if server == "uvicorn":
        arguments = ["uvicorn", f"--port={port}", "--factory", f"{MODULE}:create_fastapi"]
    else:
        factory = f"{MODULE}:create_flask({server == 'gunicorn-push'})"
        arguments = ["gunicorn", f"--bind=127.0.0.1:{port}", factory]
    command = sys.executable, "-m", *arguments, "--workers=2"
    with serve_command(*command, port=port, alive="/", env={"DATABASE_URL": database_url}) as url:
        yield url


def build_database(url, **options):
    engine = sa.create_engine(url)
    metadata = sa.MetaData()
    todos = sa.Table(
        "todos",
        metadata,
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("title", sa.Text),
        sa.Column("done", sa.Boolean),
    )
    return engine, Live(engine, metadata=metadata, **options), todos


def add_routes(app, **options):
    """Add the routes that read, and return a function that creates or changes a row."""
    engine, live, todos = build_database(os.environ["DATABASE_URL"], **options)

    @live.query("todos")
    def list_todos(limit):
        with engine.connect() as connection:
            rows = connection.execute(sa.select(todos).order_by(todos.c.id).limit(limit))
            return [dict(row) for row in rows.mappings()]

    def save(number, values):
        with engine.begin() as connection:
            if not connection.execute(
                sa.update(todos).filter_by(id=number).values(values)
            ).rowcount:
                connection.execute(sa.insert(todos).values(id=number, **values))
            live.publish(connection, "todos", "changed")
        return {}

    @live.channels(app, "/todos/live")
    def follow_todos():
        return [bind(list_todos, 3)]

    @live.channels(app, "/live")
    def follow_changes():
        return ["todos"]

    return live, list_todos, save


def create_fastapi():
    from fastapi import FastAPI, responses

    app = FastAPI()
    live, list_todos, save = add_routes(app)
    app.get("/")(lambda: responses.HTMLResponse(PAGE))

    @app.patch("/todos/{number}")
    def change(number: int, values: dict):
        return save(number, values)

    @app.get("/api/todos")
    def read(limit: int):
        rows = list_todos(limit + 1)
        return {"todos": rows[:limit], "more": len(rows) > limit}

    @live.channels(app, "/first/{limit}")
    def follow_first(limit: int):
        return [bind(list_todos, limit)]

    return app


def create_flask(wsgi_push):
    from flask import Flask, request

    app = Flask(__name__)
    _, _, save = add_routes(app, wsgi_push=wsgi_push)
    app.get("/")(lambda: PAGE)

    @app.patch("/todos/<int:number>")
    def change(number):
        return save(number, request.json)

    return app
