"""A poll ends its login's transaction only if that has certainly written nothing."""

import flask
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import scoped_session, sessionmaker

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("login", ["reads", "changes", "flushes", "uses_cursor"])
def test_a_poll_releases_a_login_that_has_only_read(live, engine, models, login):
    app, session, seen = flask.Flask("site"), scoped_session(sessionmaker(engine)), []
    query = live.query("news")(lambda: 0)
    app.teardown_appcontext(lambda _: session.remove())

    @app.before_request
    def log_in():
        flask.g.user = session.get(models.User, 1)
        if login == "uses_cursor":
            session.connection().connection.cursor().execute("INSERT INTO items VALUES (1, 1, '')")
        elif login != "reads":
            session.add(models.Item(owner_id=1))
        if login == "flushes":
            session.flush()

    @app.after_request
    def inspect(response):
        state = sa.inspect(flask.g.user)
        seen.append((session().in_transaction(), state.persistent, state.expired))
        return response

    live.channels(app)(lambda: [query.bind()])
    try:
        assert app.test_client().get("/live").status_code == 200
    finally:
        live.close()
    # MySQL cannot say whether a transaction has written, so there every one is left alone.
    is_released = login == "reads" and engine.dialect.name in ("sqlite", "postgresql")
    assert seen == [(not is_released, True, False)]
    with engine.connect() as connection:
        assert connection.execute(sa.select(models.Item)).all() == []
