"""A Flask or FastAPI site for test_jinja_pages.py. Its files are in the working directory."""

import sys
from pathlib import Path

import sqlalchemy as sa

from tidegate import Live

engine, metadata = sa.create_engine("sqlite:///site.db"), sa.MetaData()
live = Live(engine, metadata=metadata)
metadata.create_all(engine)
lists = {}  # the template context of each list


def write(name, context):
    lists[name] = context | {"name": name}
    if not context.get("quiet"):
        with engine.begin() as connection:
            live.publish(connection, name, "rows.changed")
    return ""


def choose(name):
    return None if lists[name].get("denied") else [name]


def serve_flask(port):
    import flask

    app = flask.Flask(__name__, root_path=Path.cwd(), template_folder=".")
    live.add_templates(app.jinja_env)
    live.channels(app, "/lists/<name>/live")(choose)
    app.add_url_rule("/healthz", "health", lambda: "")
    app.post("/lists/<name>")(lambda name: write(name, flask.request.json))

    @app.get("/pages/<template>/<name>")
    def show(template, name):
        html = flask.render_template(f"{template}.html", **lists[name])
        return html, lists[name].get("status", 200)

    app.run("127.0.0.1", port)


def serve_fastapi(port):
    import uvicorn
    from fastapi import FastAPI, Request
    from fastapi.templating import Jinja2Templates

    app, templates = FastAPI(), Jinja2Templates(".")
    live.add_templates(templates.env)
    live.channels(app, "/lists/{name}/live")(choose)
    app.get("/healthz")(lambda: "")

    @app.post("/lists/{name}")
    def post(name: str, context: dict):
        return write(name, context)

    @app.get("/pages/{template}/{name}")
    def show(request: Request, template: str, name: str):
        return templates.TemplateResponse(request, f"{template}.html", dict(lists[name]))

    uvicorn.run(app, host="127.0.0.1", port=port)


{"flask": serve_flask, "fastapi": serve_fastapi}[sys.argv[1]](int(sys.argv[2]))
