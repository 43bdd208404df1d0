"""One small site in each framework, to test an open page's effects on an application.

``/pages/NAME`` shows a number, and follows the channel NAME. Its query string adds behaviour. The
numbers are files in the working directory, so that they survive a restart.
"""

import json
import os
import pickle
import shutil
import sys
import time
from collections import Counter
from contextlib import chdir, contextmanager
from datetime import timedelta
from pathlib import Path
from unittest import mock

renders = Counter()
SESSIONS = os.environ.get("SESSIONS", "cookie")
RENEWS = "RENEWS" in os.environ
BROKER = os.environ.get("BROKER")
BLOCK = "<!doctype html><body>{%% live %s %%}<h1>{{ number }}</h1>%s{%% endlive %%}"


@contextmanager
def serve_site(framework, folder, port, **env):
    """Run this file as a server. Yields it."""
    from tests.support.servers import serve_command

    command = sys.executable, shutil.copy(__file__, folder), framework, str(port)
    with chdir(folder):
        server = serve_command(*command, port=port, env=env)
        served = server.__enter__()
    try:
        yield served
    finally:
        server.__exit__(None, None, None)


def read_number(name):
    return Path(name).stat().st_size if Path(name).exists() else 0


def increment(name, publish):
    with Path(name).open("a") as file:
        file.write("x")
    publish(name)
    return ""


def change_session(query, session):
    """Apply ``set=JSON`` and ``remove=KEY``, as middleware would."""
    for key, value in json.loads(query.get("set", "{}")).items():
        session[key] = value
    if "remove" in query:
        del session[query["remove"]]


def run_view(name, query, session, publish):
    """Return the page's context, or `None` if it needs a login."""
    renders[name] += 1
    change_session(query, session)
    user = session.get("user")
    if "touch" in query and user:
        session["user"] = user
    if "append" in query:
        session["list"].append(query["append"])
    if "store" in query:
        session["note"] = query["store"]
    if "count" in query:
        increment(name, publish)
    number = read_number(name)
    hold(name)
    return None if "private" in query and not user else {"name": name, "number": number}


def hold(name):
    """If the test has created ``NAME.hold``, rename it and wait until the test deletes that."""
    if Path(f"{name}.hold").exists():
        held = Path(f"{name}.hold").rename(f"{name}.held")
        while held.exists():
            time.sleep(0.01)


def choose(name, query, session, publish):
    change_session(query, session)
    user = session.get("user")
    if user:
        session["user"] = user
    if "count" in query:
        increment(name, publish)
    hold(name)
    return None if "private" in query and not user else [name]


def run_action(action, name, session, publish, gateway):
    match action:
        case "login":
            session["user"], session["list"] = name, []
        case "note":
            session["note"] = name
        case "session":
            return str(session.get(name))
        case "write":
            increment(name, publish)
        case "renders":
            return str(renders[name])
        case "remove":
            gateway.sync.remove_history(name)
    return ""


def create_live():
    import sqlalchemy as sa

    from tidegate import Live

    engine = sa.create_engine(os.environ.get("DATABASE", "sqlite:///site.db"))
    live = Live(engine, metadata=(metadata := sa.MetaData()), broker=BROKER, renew_sessions=RENEWS)
    metadata.create_all(engine)

    def publish(name):
        if name.startswith("direct"):
            live.gateway.sync.publish(name, "number.changed")
            return
        with engine.begin() as connection:
            live.publish(connection, name, "number.changed")

    Path("page.html").write_text(BLOCK % ("every=every", ""))
    return live, publish


def serve_flask(port):
    import flask

    live, publish = create_live()
    app = flask.Flask(__name__, root_path=Path.cwd(), template_folder=".")
    app.secret_key = "test"
    live.add_templates(app.jinja_env)
    app.add_url_rule("/healthz", "health", lambda: "")

    @app.before_request
    def slide():
        if flask.session:
            flask.session.permanent = True

    @live.channels(app, "/live/<name>")
    def channels(name):
        return choose(name, flask.request.args, flask.session, publish)

    @app.route("/pages/<name>", methods=["GET", "POST"])
    def show(name):
        context = run_view(name, query := flask.request.args, flask.session, publish)
        if context is None:
            return flask.redirect("/healthz")
        return flask.render_template("page.html", **context, every=query.get("every"))

    @app.get("/do/<action>/<name>")
    def act(action, name):
        if action == "logout":
            flask.session.clear()
        result = run_action(action, name, flask.session, publish, live.gateway)
        slide()
        return result

    app.run("127.0.0.1", port, debug="DEBUG" in os.environ, use_reloader=False)


def serve_fastapi(port):
    import uvicorn
    from fastapi import FastAPI, Request
    from fastapi.responses import PlainTextResponse, RedirectResponse
    from fastapi.templating import Jinja2Templates
    from starlette.middleware.sessions import SessionMiddleware

    live, publish = create_live()
    app, templates = FastAPI(), Jinja2Templates(".")
    live.add_templates(templates.env)
    app.get("/healthz")(lambda: "")

    @live.channels(app, "/live/{name}")
    def channels(request: Request, name: str):
        return choose(name, request.query_params, request.session, publish)

    @app.api_route("/pages/{name}", methods=["GET", "POST"])
    def show(request: Request, name: str, every: str | None = None):
        context = run_view(name, request.query_params, request.session, publish)
        if context is None:
            return RedirectResponse("/healthz")
        return templates.TemplateResponse(request, "page.html", context | {"every": every})

    @app.get("/do/{action}/{name}", response_class=PlainTextResponse)
    def act(request: Request, action: str, name: str):
        if action == "logout":
            request.session.clear()
        return run_action(action, name, request.session, publish, live.gateway)

    if SESSIONS == "outside":
        uvicorn.run(SessionMiddleware(app, "test"), host="127.0.0.1", port=port)
    else:
        app.add_middleware(SessionMiddleware, "test")
        uvicorn.run(app, host="127.0.0.1", port=port)


def serve_litestar(port):
    import jinja2
    import litestar
    import uvicorn
    from litestar.middleware.session.client_side import CookieBackendConfig
    from litestar.middleware.session.server_side import ServerSideSessionConfig
    from litestar.response import Redirect
    from litestar.security.session_auth import SessionAuth

    live, publish = create_live()
    templates = jinja2.Environment(loader=jinja2.FileSystemLoader("."), autoescape=True)
    live.add_templates(templates)

    @litestar.route("/pages/{name:str}", http_method=["GET", "POST"], sync_to_thread=True)
    def show(request: litestar.Request, name: str) -> litestar.Response:
        context = run_view(name, request.query_params, request.session, publish)
        if context is None:
            return Redirect("/healthz")
        html = templates.get_template("page.html").render(context, request=request)
        return litestar.Response(html, media_type="text/html", status_code=200)

    @litestar.get(["/do/{action:str}/{name:str}", "/healthz"], sync_to_thread=True)
    def act(request: litestar.Request, action: str = "", name: str = "") -> str:
        if action == "logout":
            request.clear_session()
        return run_action(action, name, request.session, publish, live.gateway)

    is_stored = SESSIONS != "cookie"
    config = ServerSideSessionConfig() if is_stored else CookieBackendConfig(secret=bytes(16))
    middleware = config.middleware
    if SESSIONS == "auth":
        middleware = SessionAuth(
            retrieve_user_handler=lambda *_: "ann", session_backend_config=config, exclude="/[a-z]"
        ).middleware
    app = litestar.Litestar([show, act], middleware=[middleware])

    @live.channels(app, "/live/{name:str}")
    def channels(request: litestar.Request, name: str) -> object:
        if "frozen" in request.query_params:
            request.set_session(frozendict(token="frozen"))
            return [name]
        return choose(name, request.query_params, request.session, publish)

    uvicorn.run(app, host="127.0.0.1", port=port)


def pickle_scripts(get_response):
    """Django middleware that treats a script as a page cache would."""

    def handle(request):
        response = get_response(request)
        return pickle.loads(pickle.dumps(response)) if request.path.endswith(".js") else response

    return handle


def write_session_early(get_response):
    """Django middleware that writes before any view, and reports whether the session is empty."""

    def handle(request):
        before_view = request.session.is_empty()
        if "early" in request.GET:
            request.session["early"] = request.GET["early"]
        response = get_response(request)
        response["Is-Empty"] = f"{before_view} {request.session.is_empty()}"
        return response

    return handle


def serve_django(port, server):
    import django
    from django.conf import settings
    from django.core.management import call_command
    from django.http import HttpResponse
    from django.shortcuts import redirect, render
    from django.urls import include, path
    from django.views.decorators.csrf import csrf_exempt

    guard = ["tidegate.django.middleware.SessionGuardMiddleware"] if "GUARD" in os.environ else []
    engine = {"cookie": "signed_cookies", "stored": "db", "cache": "cache"}[SESSIONS]
    settings.configure(
        SECRET_KEY="test",
        DEBUG="DEBUG" in os.environ,
        ALLOWED_HOSTS=["127.0.0.1"],
        ROOT_URLCONF=__name__,
        INSTALLED_APPS=["django.contrib.sessions", "tidegate.django"],
        MIDDLEWARE=[
            f"{__name__}.pickle_scripts",
            "django.contrib.sessions.middleware.SessionMiddleware",
            *guard,
            "django.middleware.csrf.CsrfViewMiddleware",
            f"{__name__}.write_session_early",
        ],
        SESSION_ENGINE=f"django.contrib.sessions.backends.{engine}",
        SESSION_SAVE_EVERY_REQUEST=True,
        CSRF_USE_SESSIONS="CSRF_USE_SESSIONS" in os.environ,
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}},
        TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates", "DIRS": ["."]}],
        TIDEGATE={"RENEW_SESSIONS": RENEWS},
    )
    django.setup()
    import tidegate.django as live

    form = "{% if form %}<form>{% csrf_token %}</form>{% endif %}"
    Path("page.html").write_text(BLOCK % ("name every=every", "") + form)

    def publish(name):
        live.publish(name, "number.changed")

    @csrf_exempt
    def show(request, name):
        if "expire" in request.GET:
            request.session.set_expiry(timedelta(hours=1))
        context = run_view(name, request.GET, request.session, publish)
        if context is None:
            return redirect("/healthz")
        return render(request, "page.html", context | request.GET.dict())

    async def show_async(request, name):
        if "store" in request.GET:
            await request.session.aset("note", request.GET["store"])
        return render(request, "page.html", {"name": name})

    @csrf_exempt
    def stream(request, name):
        if "cycle" in request.GET:
            request.session.cycle_key()
        if request.method == "POST":
            request.session["note"] = "posted"
        if "busy" in request.GET:
            busy = HttpResponse(status=503)
            with mock.patch("tidegate.django.views.respond", return_value=busy):
                return live.stream(request, choose(name, request.GET, request.session, publish))
        if "reauthorize" in request.GET:
            live.publish(name, "user.seen", reauthorize=True)
        return live.stream(request, choose(name, request.GET, request.session, publish))

    def act(request, action, name):
        if action == "logout":
            request.session.flush()
        if action == "expiry":
            sessions = django.apps.apps.get_model("sessions", "Session").objects
            return HttpResponse(sessions.get(pk=name).expire_date.isoformat())
        return HttpResponse(run_action(action, name, request.session, publish, None))

    globals()["urlpatterns"] = [
        path("blocks/", include("tidegate.django.urls")),
        path("healthz", lambda request: HttpResponse()),
        path("live/<name>", stream),
        path("pages/<name>", show),
        path("async/<name>", show_async),
        path("do/<action>/<name>", act),
    ]
    call_command("migrate", verbosity=0)
    if server == "asgi":
        import uvicorn

        from tidegate.django.asgi import get_asgi_application

        uvicorn.run(get_asgi_application(), host="127.0.0.1", port=port)
    else:
        from django.core.wsgi import get_wsgi_application
        from werkzeug.serving import WSGIRequestHandler, run_simple

        class Handler(WSGIRequestHandler):
            server_version = "Production"  # a development server would stream

        run_simple(
            "127.0.0.1", port, get_wsgi_application(), threaded=True, request_handler=Handler
        )


if __name__ == "__main__":
    framework, *server = sys.argv[1].split("-")
    globals()[f"serve_{framework}"](int(sys.argv[2]), *server)
