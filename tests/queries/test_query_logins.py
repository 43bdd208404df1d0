"""A poll ends its login's transaction only if that has certainly written nothing."""

import flask
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import scoped_session, sessionmaker

from tidegate import bind
from tidegate.testing import capture_published

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "login", ["reads", "changes", "assigns", "deletes", "flushes", "uses_cursor"]
)
def test_a_poll_releases_a_login_that_has_only_read(live, engine, models, login):
    app, session, seen = flask.Flask("site"), scoped_session(sessionmaker(engine)), []
    query = live.query("news")(lambda: 0)
    app.teardown_appcontext(lambda _: session.remove())

    @app.before_request
    def log_in():
        flask.g.user = session.scalar(sa.select(models.User).where(models.User.id.in_([1])))
        if login == "uses_cursor":
            session.connection().connection.cursor().execute("INSERT INTO items VALUES (1, 1, '')")
        elif login == "assigns":
            flask.g.user.id = 99
        elif login == "deletes":
            session.delete(flask.g.user)
        elif login != "reads":
            session.add(models.Item(owner_id=1))
        if login == "flushes":
            session.flush()

    @app.after_request
    def inspect(response):
        state = sa.inspect(flask.g.user)
        seen.append((session().in_transaction(), state.persistent, state.expired))
        return response

    live.channels(app)(lambda: [bind(query)])
    try:
        assert app.test_client().get("/live").status_code == 200
    finally:
        live.close()
    # MySQL cannot say whether a transaction has written, so there every one is left alone.
    is_released = login == "reads" and engine.dialect.name in ("sqlite", "postgresql")
    assert seen == [(not is_released, True, False)]
    with engine.connect() as connection:
        assert connection.execute(sa.select(models.Item)).all() == []


@pytest.fixture
def site(live, engine):
    """A Flask application whose requests commit at their end. `site.poll()` follows a query."""
    app = flask.Flask("site")
    app.testing, app.session = True, scoped_session(sessionmaker(engine))
    query = live.query("news")(lambda: 0)
    live.channels(app)(lambda: [bind(query)])
    app.teardown_appcontext(lambda _: app.session.remove())
    app.after_request(lambda response: app.session.commit() or response)
    app.poll = lambda: app.test_client().get("/live").status_code
    yield app
    live.close()


def test_a_login_keeps_its_execution_options(site, models):
    options, seen = {"schema_translate_map": {"tenant": None}}, []

    @site.before_request
    def log_in():
        site.session.connection(execution_options=options)
        site.session.get(models.User, 1)

    @site.after_request
    def inspect(response):
        seen.append(site.session.connection().get_execution_options())
        return response

    assert site.poll() == 200
    assert seen == [options]


@pytest.mark.parametrize("reads_first", [False, True])
def test_a_logins_event_commits(site, live, models, reads_first):
    @site.before_request
    def log_in():
        if reads_first:
            site.session.get(models.User, 1)
        live.publish(site.session(), "user:1", "seen")

    with capture_published() as events:
        assert site.poll() == 200
    assert [event.type for event in events] == ["seen"]


def test_a_write_from_before_the_request_commits(site, models, tmp_path):
    other, inner = sa.create_engine(f"sqlite:///{tmp_path}/other.db"), site.wsgi_app
    visits = sa.Table("visits", sa.MetaData(), sa.Column("id", sa.Integer))
    visits.create(other)

    def middleware(*arguments):
        site.session.execute(visits.insert().values(id=1), bind_arguments={"bind": other})
        return inner(*arguments)

    @site.before_request
    def log_in():
        site.session.get(models.User, 1)

    site.wsgi_app = middleware
    assert site.poll() == 200
    with other.connect() as connection:
        assert connection.execute(visits.select()).all() == [(1,)]
    other.dispose()


@pytest.mark.parametrize("login", ["begins", "calls_function"])
def test_a_login_keeps_its_connection(site, login):
    seen = []

    @site.before_request
    def log_in():
        if login == "begins":
            site.session.begin()
        flask.g.connection = site.session.connection()
        flask.g.connection.exec_driver_sql("SELECT 1" if login == "begins" else "SELECT abs (1)")

    @site.after_request
    def inspect(response):
        seen.append(flask.g.connection.closed)
        return response

    assert site.poll() == 200
    assert seen == [False]
