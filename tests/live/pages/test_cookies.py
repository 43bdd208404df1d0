"""Which cookies a page or a poll may set."""

import base64
import json
import time
from types import ModuleType

import flask
import itsdangerous
import pytest
from fastapi import FastAPI, Request, Response
from fastapi.testclient import TestClient
from starlette.middleware.sessions import SessionMiddleware

from tests.live import news_site

pytestmark = pytest.mark.slow

app = news_site.app
live = news_site.live


def test_a_page_that_accepts_a_stream_is_not_taken_for_one(app):
    @app.before_request
    def count_visit():
        flask.session["visits"] = flask.session.get("visits", 0) + 1

    response = app.test_client().get("/", headers={"Accept": "text/html, text/event-stream"})
    assert "Set-Cookie" in response.headers


def test_another_signed_cookie_is_not_taken_for_the_session(live):
    def sign(data):
        payload = base64.b64encode(json.dumps(data).encode())
        return itsdangerous.TimestampSigner("test").sign(payload).decode()

    app = FastAPI()
    app.add_middleware(SessionMiddleware, "test")

    @live.channels(app)
    def choose(request: Request, response: Response):
        request.session["seen"] = time.time()
        response.headers["Set-Cookie"] = f"cart={sign({'items': 2})}"
        return ["news"]

    with TestClient(app, cookies={"cart": sign({"items": 1})}) as client:
        assert list(client.get("/live?tidegate_poll=1").cookies) == ["cart"]


def test_flask_3_2_is_not_asked_for_its_request_context(app, monkeypatch):
    """It has one context, and warns about the name of the other."""
    merged = ModuleType("flask.globals")
    merged.app_ctx = vars(flask.globals).get("request_ctx", flask.globals.app_ctx)
    monkeypatch.setattr(flask, "globals", merged)

    @app.before_request
    def store_token():
        flask.session["token"] = flask.request.args["token"]

    client = app.test_client()
    assert "Set-Cookie" in client.get("/live?token=a").headers
    assert "Set-Cookie" not in client.get("/live?token=a").headers
