"""A site whose login has two steps, and starts over whenever its first page loads.

Usage: FRAMEWORK PORT. POST /set replaces `options`, and publishes an event.
"""

import json
import secrets
import sys
from typing import NamedTuple
from urllib.parse import urlencode

PAGE = """<!doctype html><body>
<script>if (location.hash) history.replaceState(null, "", location.hash.slice(1))</script>
<main>{% live %}<p>Welcome {{ number }}</p>{% endlive %}</main></body>"""

# ``provider`` is the origin of the second step, ``public`` lists the paths that need no login,
# ``maintenance`` closes the site, the path ``moved`` redirects, and the page shows ``number``.
options = {}


class Redirect(NamedTuple):
    url: str


def intercept(path, query, session):
    """Return HTML or a `Redirect`, or ``None`` to call the view."""
    if path in ("/healthz", "/favicon.ico"):
        return "Back soon"
    if path == "/set" or path.endswith(".js"):
        return None
    if options.get("maintenance"):
        return Redirect("/healthz")
    if path == "/login":
        session["state"] = secrets.token_hex()
        return Redirect(f"{options.get('provider', '')}/code?state={session['state']}")
    if path == "/code":
        callback = f"http://127.0.0.1:{sys.argv[2]}/callback?state={query['state']}"
        return f'<a href="{callback}">Sign in</a>'
    if path == "/callback":
        if query["state"] != session.get("state"):
            return "<main>The login has started over</main>"
        session["user"] = 1
        return Redirect("/")
    if "user" not in session and path not in options.get("public", ()):
        return Redirect("/login")
    if path == options.get("moved") and "moved" not in query:
        return Redirect(f"{path}?{urlencode({'moved': 1, **dict(query.items())})}")
    return Redirect("/") if path == "/alias" else None


def serve_flask(port):
    import flask
    import sqlalchemy as sa

    from tidegate import Live

    engine = sa.create_engine("sqlite:///site.db")
    metadata = sa.MetaData()
    live = Live(engine, metadata=metadata, poll_interval=0.5)
    metadata.create_all(engine)
    app = flask.Flask(__name__)
    app.secret_key = "test"
    live.add_templates(app.jinja_env)
    live.channels(app, "/live/")(lambda: ["news"])
    app.add_url_rule("/", "page", lambda: flask.render_template_string(PAGE, **options))

    @app.before_request
    def require_login():
        response = intercept(flask.request.path, flask.request.args, flask.session)
        return flask.redirect(response.url) if isinstance(response, Redirect) else response

    @app.post("/set")
    def update():
        globals()["options"] = flask.request.json
        with engine.begin() as connection:
            live.publish(connection, "news", "page.changed")
        return ""

    app.run("127.0.0.1", port)


def django_middleware(get_response):
    from django.http import HttpResponse, HttpResponseRedirect

    def require_login(request):
        response = intercept(request.path, request.GET, request.session)
        if isinstance(response, Redirect):
            return HttpResponseRedirect(response.url)
        return HttpResponse(response) if response else get_response(request)

    return require_login


def serve_django(port):
    import django
    import uvicorn
    from django.conf import settings
    from django.core.management import call_command
    from django.http import HttpResponse
    from django.template import engines
    from django.urls import include, path

    settings.configure(
        SECRET_KEY="test",
        ALLOWED_HOSTS=["127.0.0.1", "localhost"],
        ROOT_URLCONF=__name__,
        INSTALLED_APPS=["django.contrib.sessions", "tidegate.django"],
        MIDDLEWARE=[
            "django.contrib.sessions.middleware.SessionMiddleware",
            f"{__name__}.django_middleware",
        ],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}},
        TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates"}],
    )
    django.setup()
    from tidegate.django import publish
    from tidegate.django.asgi import get_asgi_application

    def update(request):
        globals()["options"] = json.loads(request.body)
        publish("news", "page.changed")
        return HttpResponse()

    template = engines["django"].from_string(PAGE.replace("{% live %}", '{% live "news" %}'))
    globals()["urlpatterns"] = [
        path("live/", include("tidegate.django.urls")),
        path("set", update),
        path("", lambda request: HttpResponse(template.render(options, request))),
    ]
    call_command("migrate", verbosity=0)
    uvicorn.run(get_asgi_application(), host="127.0.0.1", port=port)


globals()[f"serve_{sys.argv[1]}"](int(sys.argv[2]))
