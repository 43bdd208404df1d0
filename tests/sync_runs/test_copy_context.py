"""What ``copy_context`` gives to a run of a Flask view. `existing_django` has Django's part."""

import sqlite3
import threading
from contextlib import closing
from contextvars import ContextVar, copy_context
from types import SimpleNamespace

import asgiref.local
import pytest
from asgiref.sync import ThreadSensitiveContext
from flask import Flask, g, has_request_context, request
from flask_sqlalchemy import SQLAlchemy
from werkzeug.local import Local, LocalStack

from tidegate import Live
from tidegate.testing import capture_published

account = ContextVar("account", default=None)
resource = ContextVar("resource", default=None)


class Reservation:
    """Looks like a transaction, but is not a database's."""

    def commit(self):
        pass

    def rollback(self):
        pass


@pytest.fixture
def create_site():
    sites = []

    def create(**options):
        app = Flask(__name__)
        app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite://"
        db = SQLAlchemy(app)
        live = Live(db, runs=options)
        sites.append(SimpleNamespace(app=app, db=db, live=live))
        return sites[-1]

    yield create
    account.set(None)
    resource.set(None)
    for site in sites:
        site.live.close()
        with site.app.app_context():
            site.db.engine.dispose()


def observe(site, look, *, is_async=False, after_start=lambda: None):
    """Start a run in the current request. Return what `look` gives in its generator and on_end."""
    seen = []
    may_look = threading.Event()

    def generate():
        assert may_look.wait(60)
        seen.append(look())
        yield "word"

    def save(_status, _output):
        seen.append(look())

    async def generate_async():
        for word in generate():
            yield word

    async def save_async(status, output):
        save(status, output)

    if is_async:
        may_look.set()  # it must not block the loop
    source, on_end = (generate_async(), save_async) if is_async else (generate(), save)
    run = site.live.runs.sync.start("chat", source, user=7, on_end=on_end)
    after_start()
    may_look.set()
    with run.sync.stream(request, media_type="text/plain") as response:
        assert response.get_data() == b"word"
    return seen


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(("options", "expected"), [({"copy_context": True}, "own"), ({}, None)])
def test_the_run_has_the_values_of_its_start(create_site, options, expected, is_async):
    site = create_site(**options)
    local = Local()

    def log_in(name):
        account.set(name)
        local.name = name

    def look():
        return account.get(), getattr(local, "name", None)

    with site.app.test_request_context():
        log_in("own")
        seen = observe(site, look, is_async=is_async, after_start=lambda: log_in("later"))
    assert seen == [(expected, expected)] * 2


def test_a_run_gets_nothing_of_an_earlier_run(create_site):
    site = create_site(copy_context=True)
    with site.app.test_request_context():
        token = account.set("earlier")
        observe(site, account.get)
        account.reset(token)
        assert observe(site, account.get, is_async=True) == [None, None]


def test_flasks_contexts_and_session_stay_in_the_view(create_site):
    site = create_site(copy_context=True)
    with site.app.test_request_context():
        g.user = 7
        in_generator, in_on_end = observe(
            site, lambda: (has_request_context(), "user" in g, site.db.session())
        )
        assert in_generator[:2] == in_on_end[:2] == (False, False)
        assert len({site.db.session(), in_generator[2], in_on_end[2]}) == 3


def test_the_views_suppress_does_not_drop_the_runs_events(create_site):
    site = create_site(copy_context=True)

    class Answer(site.db.Model):
        id = site.db.Column(site.db.Integer, primary_key=True)

    def save():
        site.db.session.add(Answer())
        site.db.session.commit()

    site.live.watch(Answer, "answers")
    with site.app.test_request_context(), capture_published() as events:
        site.db.create_all()
        with site.live.suppress():
            observe(site, save)
    assert len(events) == 2


def test_a_connection_in_a_variable_stays_in_the_view(create_site):
    site = create_site(copy_context=True)
    with site.app.test_request_context(), closing(sqlite3.connect(":memory:")) as connection:
        reservation = Reservation()
        resource.set(reservation)
        assert observe(site, resource.get) == [reservation, reservation]
        session = site.db.session()
        for value in connection, connection.cursor(), session, session.connection():
            resource.set(value)
            assert observe(site, resource.get) == [None, None]


def test_a_connection_in_a_container_stays_in_the_view(create_site):
    site = create_site(copy_context=True)
    local = Local()
    stack = LocalStack()
    with site.app.test_request_context():
        for innocent in {"reservation": Reservation()}, [Reservation()]:
            resource.set(innocent)
            assert all(value is innocent for value in observe(site, resource.get))
        local.name = "own"
        local.session = site.db.session()
        stack.push(site.db.session())
        seen = observe(site, lambda: (dict(local), stack.top))
        assert seen == [({"name": "own"}, None)] * 2
        assert local.session is stack.pop() is site.db.session()
        del local.session
        resource.set(frozendict(name="own", session=site.db.session()))
        assert observe(site, resource.get) == [frozendict(name="own")] * 2


def test_a_frameworks_context_stays_in_the_view_under_any_name(create_site):
    site = create_site(copy_context=True)

    class AppContext:
        """The application's own class."""

    class Subclass(ThreadSensitiveContext):
        pass

    with site.app.test_request_context() as request_context:
        for innocent in AppContext(), request_context.request:
            resource.set(innocent)
            assert observe(site, resource.get) == [innocent, innocent]
        for value in request_context, site.app.app_context(), Subclass():
            resource.set(value)
            assert observe(site, resource.get) == [None, None]


def test_asgirefs_locals_stay_in_the_view_under_any_name(create_site, monkeypatch):
    site = create_site(copy_context=True)
    renamed = SimpleNamespace(ContextVar=lambda _name: ContextVar("renamed"))
    monkeypatch.setattr(asgiref.local, "contextvars", renamed)
    local = asgiref.local.Local()

    def list_names():
        return {variable.name for variable in copy_context()}

    with site.app.test_request_context():
        local.cache = object()
        assert "renamed" in list_names()
        assert observe(site, lambda: "renamed" in list_names()) == [False, False]
