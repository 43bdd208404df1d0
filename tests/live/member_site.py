"""One site in each framework, whose middleware runs the steps in a request's query string.

``/live?user=NAME`` streams that user's channel. ``before`` lists the steps of the middleware, and
``login`` those of the channels function. The middleware itself answers ``/do``.
"""

import asyncio
import json
import sys
import threading
import time
from collections import defaultdict
from types import SimpleNamespace
from urllib.parse import parse_qsl

import uvicorn

site = SimpleNamespace(gateway=None, save=None)
gates = defaultdict(lambda: threading.Semaphore(0))
held = []  # the users whose requests have reached a gate
arrived = []  # the users whose stream requests have passed the middleware


def run_steps(query_string, stage):
    query = dict(parse_qsl(query_string))
    user = query.get("user")
    channel = f"user:{user}"
    gateway = site.gateway.sync
    for step in query.get(stage, "").split():
        match step:
            case "save":
                before = gateway.channel(channel).position
                site.save(channel)
                while gateway.channel(channel).position == before:
                    time.sleep(0.01)
            case "publish":
                gateway.publish(channel, "member.updated", reauthorize=True)
            case "say":
                gateway.publish(channel, "said")
            case "pause":  # the node receives the event, and its millisecond ends
                time.sleep(0.1)
            case "hold":
                gate = gates[user]
                held.append(user)
                gate.acquire(timeout=60)
            case "release":
                gates[user].release()
    return [channel]


def wrap_asgi(app, stage="before"):
    async def handle(scope, receive, send):
        if scope["type"] != "http":
            return await app(scope, receive, send)
        query = scope["query_string"].decode()
        if scope["path"] == "/do":
            await asyncio.to_thread(run_steps, query, "before")
            await send({"type": "http.response.start", "status": 200, "headers": []})
            return await send({"type": "http.response.body", "body": describe()})
        if f"{stage}=" in query:
            await asyncio.to_thread(run_steps, query, stage)
        arrived.append(dict(parse_qsl(query)).get("user"))
        return await app(scope, receive, send)

    return handle


def wrap_wsgi(app, stage="before"):
    def handle(environ, start_response):
        if environ["PATH_INFO"] == "/do":
            run_steps(environ["QUERY_STRING"], "before")
            start_response("200 OK", [])
            return [describe()]
        run_steps(environ["QUERY_STRING"], stage)
        return app(environ, start_response)

    return handle


def wrap_django(get_response):
    def handle(request):
        run_steps(request.META["QUERY_STRING"], "before")
        return get_response(request)

    return handle


def describe():
    return json.dumps({"held": held, "arrived": arrived}).encode()


def create_live(**options):
    import sqlalchemy as sa
    from sqlalchemy import orm

    from tidegate import Live

    class Member(orm.declarative_base()):
        __tablename__ = "members"
        id = sa.Column(sa.Integer, primary_key=True)
        name = sa.Column(sa.String)

    engine = sa.create_engine("sqlite:///site.db")
    live = Live(engine, **options)
    live.watch(Member, "user:{name}", reauthorize=True)
    Member.metadata.create_all(engine)

    def save(channel):
        with orm.Session(engine) as session, session.begin():
            session.add(Member(name=channel.removeprefix("user:")))

    site.gateway = live.gateway
    site.save = save
    return live


def create_starlette(app=None):
    from starlette.applications import Starlette
    from starlette.requests import Request

    app = app or Starlette()

    @create_live().channels(app)
    def channels(request: Request):
        return run_steps(request.url.query, "login")

    app.add_middleware(wrap_asgi)
    return app


def create_fastapi():
    from fastapi import FastAPI

    return create_starlette(FastAPI())


def create_mounted():
    from starlette.routing import Mount, Router

    return Router([Mount("", create_fastapi())])  # which passes no lifespan on


def create_litestar():
    import litestar

    @litestar.get("/do")
    async def do() -> None: ...

    app = litestar.Litestar([do], middleware=[wrap_asgi])

    @create_live().channels(app)
    def channels(request: litestar.Request) -> object:
        return run_steps(request.url.query, "login")

    return app


def create_flask():
    import flask

    app = flask.Flask(__name__)

    @create_live(wsgi_push=True).channels(app)
    def channels():
        return run_steps(flask.request.query_string.decode(), "login")

    app.wsgi_app = wrap_wsgi(app.wsgi_app)
    return app


def set_up_django():
    import django
    from django.conf import settings
    from django.core.management import call_command
    from django.urls import path

    settings.configure(
        SECRET_KEY="test",
        ALLOWED_HOSTS=["127.0.0.1"],
        ROOT_URLCONF=__name__,
        INSTALLED_APPS=["tidegate.django"],
        MIDDLEWARE=[f"{__name__}.wrap_django"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}},
        TIDEGATE={"WSGI_PUSH": True},
    )
    django.setup()
    import tidegate.django as live

    def stream(request):
        return live.stream(request, run_steps(request.META["QUERY_STRING"], "login"))

    globals()["urlpatterns"] = [path("live", stream)]
    call_command("migrate", verbosity=0)
    site.gateway = live.get_gateway()
    site.save = lambda channel: live.publish(channel, "member.created", reauthorize=True)


def create_django_asgi():
    set_up_django()
    from tidegate.django import asgi

    asgi._TURN_SECONDS = 60  # a busy machine must not free a turn
    return wrap_asgi(asgi.get_asgi_application(), "outside")


def create_django_wsgi():
    from django.core.wsgi import get_wsgi_application

    set_up_django()
    return wrap_wsgi(get_wsgi_application(), "outside")


if __name__ == "__main__":
    application = globals()[f"create_{sys.argv[1]}"]()
    if sys.argv[1] in ("flask", "django_wsgi"):
        from werkzeug.serving import WSGIRequestHandler, run_simple

        class Handler(WSGIRequestHandler):
            server_version = "Production"  # Django would not push under a development server

        run_simple("127.0.0.1", 0, application, threaded=True, request_handler=Handler)
    else:
        uvicorn.run(application, host="127.0.0.1", port=0, timeout_graceful_shutdown=1)
