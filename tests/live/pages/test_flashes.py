"""Messages that a poll or a refresh flashes."""

import flask
import pytest

from tests.live import news_site
from tests.live.news_site import REFRESH, run_django

pytestmark = pytest.mark.slow

app = news_site.app
live = news_site.live


def test_a_notice_that_a_poll_flashes_once_reaches_the_next_page(app):
    app.add_url_rule("/messages", "messages", lambda: flask.get_flashed_messages())  # noqa: PLW0108

    @app.before_request
    def warn_once():
        if not flask.session.get("was_warned"):
            flask.session["was_warned"] = True
            flask.flash("Your trial ends tomorrow")

    client = app.test_client()
    assert "Set-Cookie" in client.get("/live").headers
    assert client.get("/messages").json == ["Your trial ends tomorrow"]


def test_a_message_that_a_refresh_flashes_is_logged_once(app, caplog):
    app.add_url_rule("/greeting", "greeting", lambda: flask.flash("Welcome back") or "")
    for _ in range(2):
        app.test_client().get("/greeting", headers=REFRESH)
    (message,) = caplog.messages
    assert "A refresh of /greeting queued a message" in message


def test_django_logs_what_a_refresh_leaves_out(tmp_path):
    program = """
        import sys
        call_command("migrate", verbosity=0)
        Client().get("/")
        print("refreshing", file=sys.stderr)
        for _ in range(2):
            Client().get("/", headers={"Tidegate-Refresh": "1"})
    """
    visit, _, refreshes = run_django(tmp_path, program).stderr.partition("refreshing")
    assert visit == ""
    assert refreshes.count("without a request") == 1
    assert refreshes.count("queued a message") == 1
