"""`Live` with Flask and Flask-SQLAlchemy, through Flask's test client."""

import asyncio
import json
import sys
import threading
from types import SimpleNamespace

import flask
import flask_login
import pytest
import sqlalchemy as sa
from flask.sessions import NullSession, SecureCookieSessionInterface
from flask_sqlalchemy import SQLAlchemy

from tests.live.flask_polls import TIMEOUT, poll
from tests.live.helpers import on_sqlite, sync_url, take_events
from tests.support.servers import wait_until
from tidegate import Live
from tidegate.errors import BrokerUnavailable, ConfigError
from tidegate.gateway import Grant
from tidegate.gateway.brokers.memory import MemoryBroker

ACCEPT = {"Accept": "text/event-stream"}


@pytest.fixture
def build_site():
    """Models, `Live` and a blueprint that exist before any application."""
    cleanups = []

    def build(**options):
        db, blueprint = SQLAlchemy(), flask.Blueprint("main", __name__, url_prefix="/<team>")

        class Note(db.Model):
            id = db.Column(db.Integer, primary_key=True)
            owner = db.Column(db.String(20))

        live = Live(db, **options)
        live.watch(Note, channel="user:{owner}")
        site = SimpleNamespace(db=db, live=live, Note=Note, choose=lambda team: [f"user:{team}"])
        live.channels(blueprint, "/live")(lambda team: site.choose(team))  # noqa: PLW0108

        def create_app(url):
            app = flask.Flask(__name__)
            app.config.update(SECRET_KEY="test", SQLALCHEMY_DATABASE_URI=sync_url(url))
            db.init_app(app)
            app.register_blueprint(blueprint)
            with app.app_context():
                db.create_all()
            cleanups.append((app, site))
            return app

        def write(app, owner):
            with app.app_context():
                db.session.add(Note(owner=owner))
                db.session.commit()

        site.create_app, site.write = create_app, write
        return site

    yield build
    for app, site in cleanups:
        with app.app_context():
            site.live.close()
            site.db.engine.dispose()


def list_events(response):
    frames = [json.loads(line[6:]) for line in response.text.splitlines() if line[:6] == "data: "]
    return [(frame["channel"], frame["type"], frame["data"]) for frame in frames if "id" in frame]


def count_threads():
    return sum(thread.name == "tidegate" for thread in threading.enumerate())


def test_poll_returns_missed_events(build_site, database_url):
    site = build_site()
    app = site.create_app(database_url)
    site.write(app, "bob")
    assert count_threads() == 0
    client = app.test_client()
    first = poll(client, "/ada/live?channel=user:bob")
    assert (first.mimetype, count_threads()) == ("text/event-stream", 1)
    assert first.text.startswith("retry: 2000\n")
    assert "no-store" in first.headers["Cache-Control"]
    cursor = first.headers["Last-Event-ID"]
    site.write(app, "ada")
    wait_until(lambda: list_events(poll(client, **{"Last-Event-ID": cursor})), TIMEOUT)
    expected = [("user:ada", "note.created", {"id": 2})]
    assert list_events(poll(client, f"/ada/live?lastEventId={cursor}")) == expected
    assert site.live.gateway.node.statistics().streams == 0
    site.live.close()
    assert count_threads() == 0
    assert poll(client).status_code == 200


def test_each_application_writes_to_its_own_database(build_site, tmp_path):
    site = build_site()
    with pytest.raises(ConfigError, match="init_app"):
        _ = site.live.gateway
    apps = {name: site.create_app(f"sqlite:///{tmp_path}/{name}.db") for name in ("ada", "bob")}
    for name, app in apps.items():
        site.write(app, name)
    for name, app in apps.items():
        with app.app_context():
            site.live.publish(site.db.session, "news", "posted", name)
            site.db.session.commit()
            engine = site.db.engine
        with engine.begin() as connection:  # outside the context
            connection.execute(sa.delete(site.Note))
        assert take_events(engine) == [
            (f"user:{name}", "note.created", {"id": 1}),
            ("news", "posted", name),
            (f"user:{name}", "note.deleted", {"id": 1}),
        ]


@on_sqlite
def test_the_function_runs_as_a_view(build_site, database_url):
    site = build_site()
    client = site.create_app(database_url).test_client()
    for choose, status in (
        (lambda _: None, 403),
        (lambda _: flask.abort(404), 404),
        (lambda _: flask.redirect("/login"), 302),
        (lambda _: ("Log in", 401), 401),
    ):
        site.choose = choose
        assert poll(client).status_code == status
    assert count_threads() == 0
    for chosen in "user:ada", ("user:ada", "news"), [], Grant(user=1, subscribe=["news"]):
        site.choose = lambda _, chosen=chosen: chosen
        assert "stream_open" in poll(client).text
    site.live.gateway.revocations.revoke(user="1", until=float("inf"))
    assert poll(client).json["code"] == "revoked"
    site.choose = lambda _: Grant(subscribe=["news"], expires=1)
    assert poll(client).status_code == 401
    site.choose = lambda _: [""]
    assert poll(client).status_code == 500
    site.choose = lambda _: [f"user:{n}" for n in range(201)]
    assert "200" in poll(client).json["error"]

    script = client.get("/ada/live/client.js")
    assert (script.mimetype, "follow" in script.text) == ("text/javascript", True)
    assert (
        poll(client, "/ada/live/client.js", **{"If-None-Match": script.headers["ETag"]}).status_code
        == 304
    )


@on_sqlite
def test_the_login_header_follows_the_session_and_not_its_signature(live, database_url):
    app = flask.Flask(__name__)
    app.secret_key = "test"
    live.channels(app)(lambda: ["news"])
    client, logins = app.test_client(), []
    serializer = app.session_interface.get_signing_serializer(app)
    for salt, name in ("one", "ada"), ("two", "ada"), ("two", "bob"):
        app.session_interface = type(app.session_interface)()
        app.session_interface.salt = serializer.salt = salt
        client.set_cookie("session", serializer.dumps({"name": name}))
        logins.append(poll(client, "/live").headers["Tidegate-Login"])
    live.close()
    assert logins[0] == logins[1] != logins[2]


class StuckBroker(MemoryBroker):
    """The method named ``stuck`` fails after ``seconds``. It records the channels of its calls."""

    stuck, seconds = "", TIMEOUT

    def __init__(self):
        super().__init__()
        self.calls = []

    async def heads(self, channels):
        await self._enter("heads", *channels)
        return await super().heads(channels)

    async def history(self, channel, **bounds):
        await self._enter("history", channel)
        return await super().history(channel, **bounds)

    async def _enter(self, method, *channels):
        self.calls += channels
        if method == self.stuck:
            await asyncio.sleep(self.seconds)
            raise BrokerUnavailable("stuck")


def start_behind(build_site, database_url):
    """Return a broker, a client, and the header of a cursor that has missed one event."""
    site = build_site(broker=(broker := StuckBroker()))
    app = site.create_app(database_url)
    client = app.test_client()
    behind = {"Last-Event-ID": poll(client).headers["Last-Event-ID"]}
    site.write(app, "ada")
    wait_until(lambda: list_events(poll(client, **behind)), TIMEOUT)
    return broker, client, behind


@on_sqlite
@pytest.mark.slow
@pytest.mark.poll_deadline
@pytest.mark.parametrize(
    ("method", "seconds"), [("heads", TIMEOUT), ("history", TIMEOUT), ("heads", 0.5)]
)
def test_after_a_timeout_no_poll_waits_for_the_broker(build_site, database_url, method, seconds):
    broker, client, behind = start_behind(build_site, database_url)
    broker.stuck, broker.seconds = method, seconds
    refusal = client.get("/ada/live", headers=ACCEPT | behind)
    assert (refusal.status_code, refusal.text.startswith("retry: ")) == (200, True)
    assert "broker_unavailable" in refusal.text
    broker.calls.clear()

    def has_checked_twice():
        assert client.get("/bob/live").status_code == 503
        return broker.calls.count("user:ada") > 2

    wait_until(has_checked_twice, TIMEOUT)
    assert "user:bob" not in broker.calls
    broker.stuck = ""
    assert len(list_events(poll(client, **behind))) == 1


@on_sqlite
@pytest.mark.slow
def test_a_slow_failure_is_not_called_a_timeout(build_site, database_url, caplog):
    broker, client, behind = start_behind(build_site, database_url)
    broker.stuck, broker.seconds = "heads", 0.5
    client.get("/ada/live", headers=behind)
    wait_until(lambda: "Live updates are unavailable. Polls are refused" in caplog.text, TIMEOUT)
    assert "are unavailable" in client.get("/ada/live").json["error"]


@on_sqlite
@pytest.mark.slow
@pytest.mark.poll_deadline
def test_one_stuck_history_does_not_refuse_others_for_ever(build_site, database_url, monkeypatch):
    monkeypatch.setattr("tidegate.live.wsgi.polling._EXACT_CHECKS", 1)
    broker, client, behind = start_behind(build_site, database_url)
    broker.stuck = "history"
    assert client.get("/ada/live", headers=behind).status_code == 503
    assert poll(client, "/bob/live").status_code == 200


class StoredSessions(SecureCookieSessionInterface):
    """Saves after every request, as server-side sessions do."""

    def __init__(self):
        self.saved = []

    def save_session(self, app, session, response):
        self.saved.append(flask.request.path)
        super().save_session(app, session, response)


@on_sqlite
@pytest.mark.parametrize("ending", ["events", "denial", "abort", "hook"])
@pytest.mark.parametrize("own_null_session", [False, True])
@pytest.mark.filterwarnings("ignore:datetime.datetime.utcnow:DeprecationWarning:flask_login")
def test_a_poll_leaves_the_session_alone(live, ending, own_null_session):
    app = flask.Flask(__name__)
    app.config.update(
        SECRET_KEY="test", SESSION_COOKIE_NAME="sid", REMEMBER_COOKIE_REFRESH_EACH_REQUEST=True
    )
    app.session_interface = sessions = StoredSessions()
    if own_null_session:
        sessions.null_session_class = type("Null", (NullSession,), {})
    user = type("User", (flask_login.UserMixin,), {"id": 1})()
    flask_login.LoginManager(app).user_loader(lambda _: user)

    @app.get("/login")
    def log_in():
        flask.session.permanent = True
        return str(flask_login.login_user(user, remember=True))

    @app.before_request
    def guard():
        return ("Log in", 401) if ending == "hook" and flask.request.path == "/live" else None

    @app.after_request
    def stamp(response):
        flask.session["seen"] = flask.session["_user_id"]
        response.set_cookie("theme", "dark")
        return response

    @live.channels(app)
    def choose():
        flask.session["polls"] = flask.session.get("polls", 0) + 1
        return flask.abort(404) if ending == "abort" else ["news"] if ending == "events" else None

    def list_cookies(response):
        return {cookie.partition("=")[0] for cookie in response.headers.getlist("Set-Cookie")}

    client = app.test_client()
    assert list_cookies(client.get("/login")) == {"sid", "remember_token", "theme"}
    response = poll(client, "/live")
    live.close()
    assert (response.status_code < 500, list_cookies(response)) == (True, {"theme"})
    assert own_null_session or sessions.saved == ["/login"]
    assert "sid" in list_cookies(client.get("/elsewhere"))


@on_sqlite
@pytest.mark.slow
def test_a_second_process_with_the_memory_broker_names_another(build_site, database_url):
    sites = [build_site(broker="memory:") for _ in range(2)]
    clients = [site.create_app(database_url).test_client() for site in sites]

    def is_settled():
        accepted, other = sorted(
            (response.get("/ada/live") for response in clients),
            key=lambda response: response.status,
        )
        return accepted.status_code == 200 and "redis://" in other.text

    wait_until(is_settled, TIMEOUT)


@on_sqlite
@pytest.mark.parametrize(
    ("module", "attributes", "advice"),
    [
        ("uwsgi", {"has_threads": 0}, "enable-threads"),
        ("gevent.monkey", {"is_module_patched": lambda _: True}, "gthread"),
    ],
)
def test_a_server_without_threads_is_refused(
    build_site, database_url, monkeypatch, caplog, module, attributes, advice
):
    client = build_site().create_app(database_url).test_client()
    monkeypatch.setitem(sys.modules, module, SimpleNamespace(**attributes))
    refusal = client.get("/ada/live")
    assert (refusal.status_code, count_threads()) == (503, 0)
    assert advice in refusal.json["error"]
    # The manual's troubleshooting steps search the log for these words.
    assert f"Live updates are not running: {refusal.json['error']}" in caplog.messages
