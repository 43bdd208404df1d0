"""What a block learns from the request that renders it."""

import jinja2
import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

from tests.live import news_site
from tests.live.news_site import REFRESH

pytestmark = pytest.mark.slow

app = news_site.app
live = news_site.live


def test_an_android_web_view_is_not_taken_for_a_partial(app):
    def is_partial(requested_with):
        response = app.test_client().get("/", headers={"X-Requested-With": requested_with})
        return "tidegate-html partial" in response.text

    assert is_partial("XMLHttpRequest")
    assert not is_partial("com.example.app")


def test_a_page_without_a_request_in_its_context_is_logged(live, caplog):
    templates = {"sidebar.html": "{% live %}<p>{% endlive %}"}
    environment = jinja2.Environment(loader=jinja2.DictLoader(templates), autoescape=True)
    live.add_templates(environment)
    app = FastAPI()
    live.channels(app)(lambda: ["news"])
    app.get("/")(lambda: environment.get_template("sidebar.html").render())
    with TestClient(app) as client:
        client.get("/")  # it may be sending an email
        assert "sidebar.html" not in caplog.text
        for _ in range(2):
            client.get("/", headers=REFRESH)
    assert caplog.text.count("'sidebar.html' without a request") == 1
