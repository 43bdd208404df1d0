"""A page with one live block on SQLite, in Flask and in Django."""

import subprocess
import sys
import textwrap

import flask
import pytest
import sqlalchemy as sa

from tidegate import Live

REFRESH = {"Tidegate-Refresh": "1"}


@pytest.fixture
def live(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/site.db")
    metadata = sa.MetaData()
    live = Live(engine, metadata=metadata)
    metadata.create_all(engine)
    yield live
    live.close()
    engine.dispose()


@pytest.fixture
def app(live):
    app = flask.Flask(__name__)
    app.secret_key = "test"
    live.add_templates(app.jinja_env)
    live.channels(app, "/live")(lambda: ("news", "sport"))
    app.add_url_rule(
        "/", "show", lambda: flask.render_template_string("{% live %}<p>{% endlive %}")
    )
    return app


DJANGO = """
import django
from django.conf import settings

settings.configure(
    SECRET_KEY="test",
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=["django.contrib.sessions", "django.contrib.messages", "tidegate.django"],
    MIDDLEWARE=[
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
    ],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}},
    TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates"}],
)
django.setup()

from django.contrib import messages
from django.core.management import call_command
from django.db import connection
from django.http import HttpResponse
from django.template import engines
from django.test import Client
from django.urls import include, path
from tidegate.django import get_gateway, stream

def show(request):
    messages.info(request, "Welcome back")
    block = engines["django"].from_string('{% live "news" %}<p>{% endlive %}')
    return HttpResponse(block.render({}, request) + block.render({}))

urlpatterns = [
    path("", show),
    path("events", lambda request: stream(request, ["news"])),
    path("live/", include("tidegate.django.urls")),
]
"""


def run_django(folder, program):
    command = [sys.executable, "-c", DJANGO + textwrap.dedent(program)]
    result = subprocess.run(
        command, cwd=folder, capture_output=True, text=True, timeout=120, check=False
    )
    assert result.returncode == 0, result.stderr
    return result
