"""The HTML that Jinja's {% live %} renders. tests/browser/test_jinja_pages.py has its updates."""

import re
import zlib
from urllib.parse import unquote

import flask
import jinja2
import pytest
import sqlalchemy as sa
from fastapi import APIRouter, FastAPI, Request
from starlette.applications import Starlette
from starlette.responses import HTMLResponse
from starlette.routing import Router
from starlette.testclient import TestClient

from tidegate import Live
from tidegate.errors import ConfigError
from tidegate.live.pages.blocks import PageRequest, render_block

BLOCK = "{% live %}<b>{{ text }}</b>{% endlive %}"


@pytest.fixture
def live(tmp_path):
    return Live(sa.create_engine(f"sqlite:///{tmp_path}/site.db"), metadata=sa.MetaData())


@pytest.fixture
def app(live):
    app, blueprint = flask.Flask(__name__), flask.Blueprint("main", __name__)
    app.secret_key = "test"
    live.add_templates(app.jinja_env)
    live.channels(blueprint, "/live")(lambda team: [team])
    blueprint.add_url_rule("/notes/<int:note>", "note", lambda **_: "")
    app.register_blueprint(blueprint, url_prefix="/<team>")
    return app


def render(app, source, path="/red/notes/7", **context):
    with app.test_request_context(path, base_url="http://localhost/root"):
        return flask.render_template_string(source, **context)


def list_routes(html):
    return [unquote(marker) for marker in re.findall(r"<!--tidegate \w+ (\S+) route", html)]


def test_flask_block_follows_the_route_of_its_page(app):
    html = render(app, BLOCK * 2, "/r%20d/notes/7?a=%20", text="<i>", csp_nonce=lambda: "n")
    assert list_routes(html) == ["/root/r%20d/live"] * 2
    assert len(set(re.findall(r"<!--tidegate (\w+)", html))) == 2
    assert f"<!--tidegate-html {zlib.crc32(b'/root/r d/notes/7?a=%20'):x} " in html
    assert "<b>&lt;i&gt;</b>" in html
    assert html.count('src="/root/r%20d/live/live.js" data-tidegate nonce="n"') == 1
    assert "tidegate:refresh" in app.test_client().get("/red/live/live.js").text


@pytest.mark.parametrize("path", ["/live", "/live/"])
@pytest.mark.parametrize("framework", ["starlette", "fastapi"])
def test_starlette_block_finds_a_nested_route(live, framework, path):
    environment = jinja2.Environment(autoescape=True, enable_async=True)
    live.add_templates(environment)
    app, router = (FastAPI(), APIRouter()) if framework == "fastapi" else (Starlette(), Router())
    live.channels(router, path)(lambda *_: ["notes"])

    async def show(request: Request):
        return HTMLResponse(await environment.from_string(BLOCK).render_async(request=request))

    app.router.add_route("/notes/{team}/{note}", show)
    if framework == "fastapi":
        app.include_router(router, prefix="/teams/{team}")
    else:
        app.mount("/teams/{team}", router, name="teams")
    client = TestClient(app, root_path="/root")
    html = client.get("/root/notes/red/7").text
    assert list_routes(html) == [f"/root/teams/red{path}"]
    assert f"<!--tidegate-html {zlib.crc32(b'/root/notes/red/7?'):x} " in html
    assert "tidegate:refresh" in client.get(re.search('src="(.*?)"', html)[1]).text


def test_url_stays_text(app):
    url = '/a"--><i>?b=1 2'
    html = render(app, "{% live url=url, every=60 %}{% endlive %}", url=url)
    assert list_routes(html) == [url]
    assert " every=60-->" in html
    assert "<i>" not in html


def test_block_works_with_inheritance_and_macros(app):
    base = "{% live %}{% block a %}A{% endblock %}{% endlive %}"
    macros = "{% macro m() %}{% live %}{{ caller() }}{% endlive %}{% endmacro %}"
    app.jinja_env.loader = jinja2.DictLoader({"base.html": base, "macros.html": macros})
    source = """{% extends "base.html" %}{% from "macros.html" import m %}{% block a %}
        {% live %}{{ super() }}{% call m() %}B{% endcall %}{% endlive %}{% endblock %}"""
    html = render(app, source)
    assert (len(list_routes(html)), re.sub(r"<.*?>|\s", "", html)) == (3, "AB")


def test_block_without_a_request_is_plain_html(app):
    assert app.jinja_env.from_string(BLOCK).render(text="<") == "<b>&lt;</b>"


def test_refresh_leaves_flashed_messages(app):
    app.add_url_rule("/flash", "flash", lambda: flask.flash("Saved") or "")
    source = "{{ get_flashed_messages()|join }}"
    app.add_url_rule("/", "show", lambda: flask.render_template_string(source))
    client = app.test_client()
    client.get("/flash")
    assert client.get("/", headers={"Tidegate-Refresh": "1"}).text == ""
    assert client.get("/").text == "Saved"


@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        ('"notes"', jinja2.TemplateSyntaxError, "only url= and every="),
        ("every=1 every=2", jinja2.TemplateSyntaxError, "once each"),
        ("every=0", ConfigError, "above 0"),
        ("url=missing", ConfigError, "Pass the URL"),
    ],
)
def test_invalid_arguments(app, arguments, error, message):
    with pytest.raises(error, match=message):
        render(app, f"{{% live {arguments} %}}{{% endlive %}}")


def test_missing_or_ambiguous_route(live, app):
    with pytest.raises(ConfigError, match="no route"):
        render(app, BLOCK, "/")
    live.channels(app, "/news")(lambda: ["news"])
    with pytest.raises(ConfigError, match="/root/news, /root/red/live") as failure:
        render(app, BLOCK)
    assert 'url="' not in str(failure.value)  # either may be a query's route


def test_add_templates_needs_an_environment(live, app):
    with pytest.raises(ConfigError, match=r"app\.jinja_env"):
        live.add_templates(app)


def test_block_in_an_imported_macro_has_the_script_in_each_response(app):
    macros = "{% macro m() %}{% live %}{% endlive %}{% endmacro %}"
    app.jinja_env.loader = jinja2.DictLoader({"macros.html": macros})
    source = '{% from "macros.html" import m %}{{ m() }}{{ m() }}'
    assert [render(app, source).count("<script") for _ in range(2)] == [1, 1]


def test_equal_blocks_differ_in_their_compressed_length():
    request = PageRequest("GET", "/", "", {})
    pages = [render_block(request, "tag", "<p>secret</p>").encode() for _ in range(200)]
    assert len({len(zlib.compress(page)) for page in pages}) > 30


@pytest.mark.parametrize("renew_sessions", [False, True])
def test_a_refused_refresh_flashes_nothing(tmp_path, renew_sessions):
    engine, app = sa.create_engine(f"sqlite:///{tmp_path}/site.db"), flask.Flask(__name__)
    app.secret_key = "test"
    Live(engine, metadata=sa.MetaData(), renew_sessions=renew_sessions).channels(app)(list)
    app.add_url_rule("/login", "login", lambda: flask.get_flashed_messages())  # noqa: PLW0108

    @app.get("/")
    def refuse():
        flask.flash("Please log in")
        flask.session["next"] = flask.request.full_path  # as Flask-Login can
        return flask.redirect("/login")

    client = app.test_client()
    client.get("/")
    for number in range(2):
        client.get(f"/?n={number}", headers={"Tidegate-Refresh": "1"})
    assert client.get("/login").json == ["Please log in"]


@pytest.mark.parametrize(("path", "routes"), [("/live", ["/live"]), ("/{team}/live", [])])
def test_middleware_can_render_a_block(live, path, routes):
    app, environment = FastAPI(), jinja2.Environment(autoescape=True)
    live.add_templates(environment)
    live.channels(app, path)(lambda: ["notes"])

    @app.middleware("http")
    async def announce_maintenance(request, _call_next):
        return HTMLResponse(environment.from_string(BLOCK).render(request=request, text="Closed"))

    html = TestClient(app).get("/red/notes").text
    assert ("<b>Closed</b>" in html, list_routes(html)) == (True, routes)


def test_a_post_reveals_no_value_that_its_block_does_not_show(app):
    def list_checksums(**form):
        with app.test_request_context("/red/notes/7", method="POST", data=form):
            inputs = '<input name="title" value="{{ text }}"><input name="pin">'
            source = f"{{% live url='/live' %}}{inputs}{{% endlive %}}"
            html = flask.render_template_string(source, text=flask.request.form["title"])
        return re.search(r"<!--tidegate-html [^>]* (\S+?)-->", html)[1]

    first = list_checksums(title="Tea", pin="1234")
    assert (
        first == list_checksums(title="Tea", pin="9876") != list_checksums(title="Jam", pin="1234")
    )
