"""The CPU of a poll with nothing new, and of an empty view behind the same login."""

# ruff: noqa: PLC0415 - the frameworks are imported only in the measuring processes

from __future__ import annotations

import statistics
import sys
import time
from functools import partial
from importlib import import_module
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit
from wsgiref.util import setup_testing_defaults

from bench.harness import Benchmark, Figures, Options, Report, Table, in_new_process
from tests.support.databases import postgres_server

if TYPE_CHECKING:
    from collections.abc import Callable


_ROUNDS = 15


def set_up_django(url: str, max_age: int | None = None) -> tuple[Any, str, str]:
    """Return an application, a login's cookie and the poll's query."""
    import django
    from django.conf import settings

    parts = urlsplit(url)
    database: dict[str, Any] = {"ENGINE": "django.db.backends.postgresql", "NAME": parts.path[1:]}
    database |= {"USER": parts.username, "HOST": parts.hostname, "PORT": parts.port}
    contrib = "auth", "contenttypes", "sessions"
    settings.configure(
        SECRET_KEY="benchmark",
        ALLOWED_HOSTS=["127.0.0.1"],
        ROOT_URLCONF="bench_urls",
        INSTALLED_APPS=[*(f"django.contrib.{name}" for name in contrib), "tidegate.django"],
        MIDDLEWARE=[
            "django.contrib.sessions.middleware.SessionMiddleware",
            "django.contrib.auth.middleware.AuthenticationMiddleware",
        ],
        DATABASES={"default": database | {"CONN_MAX_AGE": max_age}},
    )
    django.setup()
    from django.contrib.auth.decorators import login_required
    from django.contrib.auth.models import User
    from django.core.management import call_command
    from django.core.wsgi import get_wsgi_application
    from django.http import HttpResponse
    from django.test import Client
    from django.urls import include, path

    from tidegate.django.signing import sign_channel

    empty = path("empty", login_required(lambda _: HttpResponse()))
    urls: Any = type(sys)("bench_urls")
    urls.urlpatterns = [empty, path("live", include("tidegate.django.urls"))]
    sys.modules["bench_urls"] = urls
    call_command("migrate", verbosity=0)
    client = Client()
    client.force_login(User.objects.create_user("ada"))
    signed = ".".join(sign_channel(SimpleNamespace(session=client.session), "user:1"))
    return get_wsgi_application(), f"sessionid={client.session.session_key}", f"signed={signed}"


def set_up_flask(url: str) -> tuple[Any, str, str]:
    """Return an application with Flask-Login, a login's cookie and the poll's query."""
    from flask import Flask
    from flask_sqlalchemy import SQLAlchemy

    from tidegate import Live

    login = import_module("flask_login")  # it has no type annotations
    app: Any = Flask(__name__)
    app.secret_key = "benchmark"
    app.config["SQLALCHEMY_DATABASE_URI"] = url.replace("postgresql:", "postgresql+psycopg:")
    db: Any = SQLAlchemy(app)
    user = type(
        "User", (login.UserMixin, db.Model), {"id": db.Column(db.Integer, primary_key=True)}
    )
    login.LoginManager(app).user_loader(lambda key: db.session.get(user, int(key)))
    app.add_url_rule("/empty", "empty", login.login_required(lambda: ""))
    Live(db).channels(app, "/live")(login.login_required(lambda: [f"user:{login.current_user.id}"]))
    with app.app_context():
        db.create_all()
        db.session.add(user(id=1))
        db.session.commit()
    cookie = app.session_interface.get_signing_serializer(app).dumps({"_user_id": "1"})
    return app, f"session={cookie}", ""


def measure(set_up: Callable[[str], tuple[Any, str, str]], url: str, count: int) -> Figures:
    """Call the application directly, because a server's own work would lower the ratio."""
    application, cookie, query = set_up(url)

    def request(path: str, cursor: str = "") -> dict[str, str]:
        environ = {"PATH_INFO": path, "QUERY_STRING": query, "HTTP_COOKIE": cookie}
        environ["HTTP_LAST_EVENT_ID"] = cursor
        setup_testing_defaults(environ)
        found: dict[str, str] = {}
        body = application(environ, lambda status, headers: found.update(headers, status=status))
        b"".join(body)
        body.close()
        return found

    def time_requests(path: str, cursor: str) -> float:
        started = time.process_time()  # of all threads
        for _ in range(count):
            if (status := request(path, cursor)["status"]) != "200 OK":
                raise RuntimeError(f"{path} returned {status}")
        return (time.process_time() - started) / count * 1e6

    cursors = (request("/live").get("last-event-id") for _ in range(30))  # the first may time out
    cursor = next(filter(None, cursors))
    rounds = [[time_requests(path, cursor) for path in ("/empty", "/live")] for _ in range(_ROUNDS)]
    empty, poll = map(statistics.median, zip(*rounds, strict=True))
    return {"empty": empty, "poll": poll, "ratio": poll / empty}


def _run(options: Options) -> Report:
    rows: list[list[Any]] = []
    with postgres_server() as server:
        for name, set_up in (
            ("Django", partial(set_up_django, max_age=0)),
            ("Django, persistent connections", set_up_django),
            ("Flask", set_up_flask),
        ):
            url, count = server.create_database(), options.size(50, 2)
            rows.append([name, *in_new_process(measure, set_up, url, count).values()])
    columns = ["", "empty view, µs", "poll, µs", "ratio"]
    return Report([Table("The worker's CPU per request, on PostgreSQL", columns, rows)])


BENCHMARK = Benchmark("wsgi_polls", "the CPU of a poll with nothing new", _run)
