"""A poll keeps a login's transaction that has an effect, even if PostgreSQL sees no write in it."""

import flask
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import scoped_session, sessionmaker

from tests.live.helpers import on_postgres
from tidegate import bind

pytestmark = [pytest.mark.slow, on_postgres]


@pytest.mark.parametrize(
    ("statement", "is_kept"),
    [
        ("SELECT count(*) FROM users WHERE id IN (1)", False),
        ("SET LOCAL app.tenant = 'acme'", True),
        ("SELECT set_config('app.tenant', 'acme', true)", True),
        ("SELECT pg_advisory_xact_lock(1)", True),
        ("NOTIFY logins", True),
    ],
)
def test_an_effect_without_a_write_is_kept(live, engine, statement, is_kept):
    app = flask.Flask("site")
    app.testing = True
    session = scoped_session(sessionmaker(engine))
    app.teardown_appcontext(lambda _: session.remove())
    query = live.query("news")(lambda: 0)
    live.channels(app)(lambda: [bind(query)])
    seen = {}

    @app.before_request
    def log_in():
        session.execute(sa.text(statement))
        with session.connection().connection.cursor() as cursor:
            cursor.execute("SELECT txid_current_if_assigned()")
            seen["write"] = cursor.fetchone()[0]

    @app.after_request
    def inspect(response):
        seen["is_kept"] = session().in_transaction()
        return response

    try:
        assert app.test_client().get("/live").status_code == 200
    finally:
        live.close()
    assert seen == {"write": None, "is_kept": is_kept}
