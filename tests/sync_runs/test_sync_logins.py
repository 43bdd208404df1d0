"""A run's source never leaves its request's login to a Flask worker's later requests."""

import httpx
import pytest

from tests.support.ports import free_port
from tests.support.servers import serve_command
from tests.wsgi_push.running import SERVERS

pytestmark = [pytest.mark.linux, pytest.mark.timeout(300)]

MOVABLE_KINDS = ["direct", "filtered", "chained", "delegated", "twice", "template"]
OUTCOMES = ["finished", "failed", "unread", "unstreamed", "other_stream", "view_error"]
ALICE = {"X-User": "alice"}


class Site:
    def __init__(self, server, http):
        self.server = server
        self.http = http

    def post(self, path):
        """Send a request as one user, and check that the next requests are not hers."""
        response = self.http.post(path, headers=ALICE)
        assert self.http.get("/me").status_code == 401, path
        assert self.http.get("/me", headers={"X-User": "bob"}).text == "bob", path
        return response


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("logins")
    port = free_port()
    command = SERVERS["sync"].format(app="tests.sync_runs.login_site:app", port=port).split()
    command = ["env", "-C", str(folder), *command, "--timeout=120"]
    with (
        serve_command(*command, port=port, alive="/alive") as server,
        httpx.Client(base_url=str(server), timeout=60, trust_env=False) as http,
    ):
        yield Site(server, http)


@pytest.mark.parametrize("kind", ["plain", *MOVABLE_KINDS, "async", "entered"])
def test_no_request_sees_an_earlier_login(site, kind):
    for outcome in OUTCOMES:
        response = site.post(f"/ask/{kind}/{outcome}")
        assert response.status_code == (500 if outcome == "view_error" else 200)
    for outcome in "finished", "other_stream":
        assert site.post(f"/ask/{kind}/{outcome}?replace").text == "replaced"
    assert site.post(f"/ask/{kind}/other_stream?read").text == "other"


@pytest.mark.parametrize("kind", ["plain", *MOVABLE_KINDS])
def test_an_answer_sees_its_login(site, kind):
    text = site.post(f"/ask/{kind}/finished").text
    assert "data: alice\n" in text
    assert "event: run_finished" in text


@pytest.mark.parametrize("query", ["", "?read", "?replace", "?join"])
@pytest.mark.parametrize("order", ["body_first", "run_first", "in_hook"])
def test_the_views_own_response_keeps_its_context(site, order, query):
    without_a_run = site.post(f"/own/no_run{query}").text
    assert site.post(f"/own/{order}{query}").text == without_a_run.replace("no_run", order)
    assert query == "?replace" or without_a_run.startswith("alice /own/no_run ")


def test_a_plain_generator_does_not_wait_for_its_view(site):
    site.post("/ask/plain/finished")  # starts Tidegate
    assert site.post("/wait").json() == {"has_run": True}


def test_a_run_that_another_thread_starts_leaves_no_login(site):
    for _ in range(5):
        assert site.post("/pool").status_code == 200


@pytest.mark.backends
def test_a_source_keeps_its_own_headers_under_uwsgi(tmp_path):
    port = free_port()
    command = SERVERS["uwsgi"].format(app="tests.sync_runs.login_site:app", port=port).split()
    with (
        serve_command("env", "-C", str(tmp_path), *command, port=port, alive="/alive") as server,
        httpx.Client(base_url=str(server), timeout=90, trust_env=False) as http,
        http.stream("POST", "/late", headers=ALICE) as answer,
    ):
        lines = answer.iter_lines()
        assert "data: started" in lines
        assert http.post("/next", headers={"X-User": "bob"}).json() == {"has_read": True}
        assert "data: alice" in lines


def test_an_async_view_starts_a_run(site):
    assert site.post("/async").text == "started"
