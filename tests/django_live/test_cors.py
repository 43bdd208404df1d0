"""The warning about django-cors-headers' defaults."""

import pytest

pytestmark = pytest.mark.slow

SCRIPT = """
from corsheaders.defaults import default_headers
from django.core.management import call_command
from django.test import Client, override_settings
from django.urls import get_resolver, path
from tidegate.django import stream

call_command("migrate", verbosity=0)
get_resolver().url_patterns.insert(0, path("events", lambda request: stream(request, ["news"])))

def poll(**headers):
    response = Client().get("/events", headers={"Host": "127.0.0.1", **headers})
    assert response.get("Content-Type") == "text/event-stream" or response.status_code == 503

OTHER = "https://app.example"
poll(Origin=OTHER)  # something else may handle CORS
with override_settings(MIDDLEWARE=["corsheaders.middleware.CorsMiddleware"]):
    poll()
    poll(Origin="https://127.0.0.1")
    for allowed in (*default_headers, "Last-Event-ID"), ["*"]:
        with override_settings(CORS_ALLOW_HEADERS=allowed):
            poll(Origin=OTHER)
    with override_settings(CORS_URLS_REGEX="^/api/"):
        poll(Origin=OTHER)
    print("blocked from here on", flush=True)
    poll(Origin=OTHER)
    poll(Origin=OTHER)
"""
LAZY_SCRIPT = """
import sys
sys.set_lazy_imports_filter(lambda importer, *_: importer.startswith("corsheaders"))
sys.set_lazy_imports("all")
from django.core.management import call_command
from django.test import Client, override_settings
from django.urls import get_resolver, path
from tidegate.django import stream

call_command("migrate", verbosity=0)
get_resolver().url_patterns.insert(0, path("events", lambda request: stream(request, ["news"])))
with override_settings(MIDDLEWARE=["corsheaders.middleware.CorsMiddleware"]):
    Client().get("/events", headers={"Host": "127.0.0.1", "Origin": "https://app.example"})
"""


def test_the_defaults_are_read_under_lazy_imports(create_project):
    project = create_project("sqlite")
    project.adopt()
    assert "does not allow the header Last-Event-ID" in project.execute(LAZY_SCRIPT)


def test_a_blocked_last_event_id_is_logged_once(create_project):
    project = create_project("sqlite")
    project.adopt()
    allowed, blocked = project.execute(SCRIPT).split("blocked from here on")
    assert "Last-Event-ID" not in allowed
    assert blocked.count("does not allow the header Last-Event-ID") == 1
