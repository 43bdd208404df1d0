"""Sites whose logins third-party libraries manage. Usage: FRAMEWORK PORT

The page at / says whether its user is logged in. Flask uses Flask-OIDC, with a provider under
/provider that accepts each refresh token once. Django uses django-session-timeout.
"""

import os
import secrets
import sys
import time
from types import SimpleNamespace

TOKEN_SECONDS = 3600
IDLE_SECONDS = 8

clock = SimpleNamespace(offset=0)
"""How far the provider and its client are ahead of the real time."""


def read_clock():
    return time.time() + clock.offset


def create_provider(url):
    import flask

    provider = flask.Flask("provider")
    refresh_tokens = set()
    counts = {"renewed": 0, "refused": 0}

    @provider.get("/.well-known/openid-configuration")
    def describe():
        endpoints = {f"{name}_endpoint": f"{url}/{name}" for name in ("authorization", "token")}
        return {"issuer": url, **endpoints}

    @provider.get("/authorization")
    def authorize():
        query = flask.request.args
        return flask.redirect(f"{query['redirect_uri']}?code=code&state={query['state']}")

    @provider.post("/token")
    def issue_token():
        form = flask.request.form
        if form["grant_type"] == "refresh_token":
            if form["refresh_token"] not in refresh_tokens:
                counts["refused"] += 1
                return {"error": "invalid_grant"}, 400
            refresh_tokens.remove(form["refresh_token"])
            counts["renewed"] += 1
        refresh_token = f"secret-{secrets.token_hex(8)}"
        refresh_tokens.add(refresh_token)
        return {
            "token_type": "Bearer",
            "access_token": f"secret-{secrets.token_hex(8)}",
            "refresh_token": refresh_token,
            "expires_at": int(read_clock()) + TOKEN_SECONDS,
        }

    @provider.post("/expire")
    def expire_tokens():
        clock.offset += 2 * TOKEN_SECONDS
        return ""

    provider.add_url_rule("/counts", "counts", lambda: counts)
    return provider


def serve_flask(port):
    import flask
    import sqlalchemy as sa
    from authlib.oauth2.rfc6749 import wrappers
    from cachelib import SimpleCache
    from flask_oidc import OpenIDConnect
    from flask_session import Session
    from werkzeug.middleware.dispatcher import DispatcherMiddleware

    from tidegate import Live

    wrappers.time = SimpleNamespace(time=read_clock)
    provider_url = f"http://127.0.0.1:{port}/provider"
    app = flask.Flask(__name__)
    app.secret_key = "test"
    client = {"client_id": "site", "client_secret": "test", "issuer": provider_url}
    app.config.update(OIDC_CLIENT_SECRETS={"web": client}, OIDC_USER_INFO_ENABLED=False)
    if os.environ.get("SESSIONS") == "stored":
        app.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=SimpleCache())
        Session(app)
    oidc = OpenIDConnect(app)
    app.wsgi_app = DispatcherMiddleware(app.wsgi_app, {"/provider": create_provider(provider_url)})

    engine = sa.create_engine("sqlite:///site.db")
    metadata = sa.MetaData()
    live = Live(engine, metadata=metadata)
    metadata.create_all(engine)
    live.add_templates(app.jinja_env)
    app.add_url_rule("/healthz", "health", lambda: "")

    @live.channels(app, "/live")
    def channels():
        return ["news"] if oidc.user_loggedin else None

    @app.get("/")
    def show():
        if not oidc.user_loggedin:
            return "logged out"
        return flask.render_template_string("<body>{% live %}logged in{% endlive %}</body>")

    app.run("127.0.0.1", port)


def serve_django(port):
    import django
    import uvicorn
    from django.conf import settings
    from django.core.management import call_command
    from django.http import HttpResponse
    from django.shortcuts import redirect
    from django.template import engines
    from django.urls import include, path

    guard = ["tidegate.django.middleware.SessionGuardMiddleware"] if "GUARD" in os.environ else []
    settings.configure(
        SECRET_KEY="test",
        ALLOWED_HOSTS=["127.0.0.1"],
        ROOT_URLCONF=__name__,
        INSTALLED_APPS=[
            "django.contrib.auth",
            "django.contrib.contenttypes",
            "django.contrib.sessions",
            "tidegate.django",
        ],
        MIDDLEWARE=[
            "django.contrib.sessions.middleware.SessionMiddleware",
            *guard,
            "django_session_timeout.middleware.SessionTimeoutMiddleware",
            "django.contrib.auth.middleware.AuthenticationMiddleware",
        ],
        LOGIN_URL="/goodbye",
        SESSION_EXPIRE_SECONDS=IDLE_SECONDS,
        SESSION_EXPIRE_AFTER_LAST_ACTIVITY=True,
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}},
        TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates"}],
        TIDEGATE={"MAX_AGE": 2},  # the page renews its signatures with a refresh
    )
    django.setup()
    from django.contrib import auth
    from django.contrib.auth.decorators import login_required
    from django_session_timeout.middleware import SESSION_TIMEOUT_KEY

    from tidegate.django.asgi import get_asgi_application

    def log_in(request):
        user, _ = auth.get_user_model().objects.get_or_create(username="ann")
        auth.login(request, user)
        return redirect("/")

    def expire_session(request):
        request.session[SESSION_TIMEOUT_KEY] = time.time() - 2 * IDLE_SECONDS
        return HttpResponse()

    @login_required
    def show(request):
        page = engines["django"].from_string('<body>{% live "news" %}logged in{% endlive %}</body>')
        return HttpResponse(page.render({}, request))

    globals()["urlpatterns"] = [
        path("", show),
        path("login", log_in),
        path("expire", expire_session),
        path("goodbye", lambda request: HttpResponse("logged out")),
        path("healthz", lambda request: HttpResponse()),
        path("live/", include("tidegate.django.urls")),
    ]
    call_command("migrate", verbosity=0)
    uvicorn.run(get_asgi_application(), host="127.0.0.1", port=port)


globals()[f"serve_{sys.argv[1]}"](int(sys.argv[2]))
