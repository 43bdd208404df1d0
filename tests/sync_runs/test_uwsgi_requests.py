"""Under uWSGI, a run keeps its own request, and other requests behave as without Tidegate."""

import secrets
from contextlib import ExitStack, contextmanager

import httpx
import pytest

from tests.support.ports import free_port
from tests.support.servers import open_stream, read_until, serve_command
from tests.wsgi_push.running import SERVERS

pytestmark = [pytest.mark.backends, pytest.mark.linux, pytest.mark.timeout(300)]

WORKERS = {
    "processes": "--processes 2",
    "threads": "--threads 2",
    "holy": "--processes 2 --wsgi-env-behaviour holy",  # a new environ for each request
}
TOO_LATE = "Read the body in the view"
UPLOAD = b"".join(
    b"%d %b\n" % (number, b"x" * 1000) for number in range(3000)
)  # over Django's 2.5 MB


@contextmanager
def serve(folder, framework, workers, mode="app"):
    """Occupy one of two workers, so that the other worker serves each of the test's requests."""
    port = free_port()
    command = SERVERS["uwsgi"].format(app=f"tests.sync_runs.uwsgi_{framework}_site:app", port=port)
    command = f"{command} {WORKERS[workers]} --socket-timeout 60".split()
    env = {"SITE": mode}
    with (
        serve_command("env", "-C", str(folder), *command, port=port, env=env) as server,
        httpx.Client(
            base_url=str(server), headers={"Connection": "close"}, timeout=90, trust_env=False
        ) as http,
        open_stream(server.address, "/hold") as held,
    ):
        try:
            read_until(held, b"held", 60)
            yield http
        finally:
            (folder / "released").touch()


@pytest.fixture(
    scope="module",
    params=[
        ("django", "threads"),
        ("django", "holy"),
        ("flask", "threads"),
        ("flask", "holy"),
        ("django", "processes"),
        ("flask", "processes"),
    ],
    ids="-".join,
)
def setup(request):
    return request.param


@pytest.fixture(scope="module")
def http(setup, tmp_path_factory):
    with serve(tmp_path_factory.mktemp("uwsgi"), *setup) as client:
        yield client


@pytest.fixture(scope="module")
def plain_http(setup, tmp_path_factory):
    with serve(tmp_path_factory.mktemp("plain"), *setup, mode="plain") as client:
        yield client


def identify(name):
    return {"Authorization": name, "Cookie": f"id={name}", "Host": f"{name}.test"}


def check_two_users(http, start, query="", *, visit="/visit/{key}", late_body=TOO_LATE):
    """The first user's run reads its request while the worker waits in the second user's."""
    key = secrets.token_hex()
    worker = http.get("/worker").text
    with ExitStack() as stack:
        options = {"headers": identify("first"), "content": "first's body"}
        asking = http.stream("POST", f"/ask/{start}/{key}?{query}", **options)
        if start == "error":
            with pytest.raises(httpx.TransportError):  # uWSGI sends nothing for an exception
                stack.enter_context(asking)
        else:
            assert stack.enter_context(asking).status_code == 200
        second = http.post(visit.format(key=key), headers=identify("second"), content="second's")
    result = second.json()
    assert (result["body"], result["worker"]) == ("second's", worker)
    assert late_body in result["read"]["generator"].pop("body")
    assert "second" not in result["read"]["on_end"].pop("body")
    expected = {
        "request": ["first", "first", "first.test"],
        "headers": "first",
        "environ": ["first", "id=first", "first.test"],
    }
    assert result["read"] == {"generator": expected, "on_end": expected}


@pytest.mark.parametrize("start", ["stream", "view", "pool", "on_close", "body", "file", "error"])
def test_a_run_reads_only_its_own_request(http, start):
    check_two_users(http, start)
    check_two_users(http, start, visit="/outside?key={key}")


@pytest.mark.parametrize("query", ["wrap=copy_environ", "wrap=wrap_input", "wrap=cascade", "early"])
def test_code_before_the_view_does_not_expose_the_next_body(http, query):
    check_two_users(http, "view", query, visit="/outside?key={key}")


def test_the_input_expires_if_middleware_loses_the_close(http):
    for wrap in "lose_close", "copy_and_lose_close":
        check_two_users(http, "view", f"wrap={wrap}", visit="/outside?key={key}")


def test_a_late_close_writes_nothing_into_the_next_request(http):
    # This response changes its request's environ while it is streamed.
    assert http.post("/use/echo?wrap=postpone_close", content="first").text == "first"
    assert http.get("/close").json() == []


def test_a_buffered_body_stays_readable(http):
    check_two_users(http, "view", "wrap=buffer_body", late_body="first's body")


@pytest.mark.parametrize(
    "path",
    [
        "upload?wrap=observe",
        "lines?wrap=observe",
        "echo?wrap=observe",
        "unread?wrap=observe",
        "pool?wrap=observe",
        "on_close?wrap=observe",
        "pool?wrap=copy_environ",
        "pool?wrap=wrap_input",
        "pool?wrap=cascade",
        "with?wrap=spool_body",
        "passthrough",
        "subrequest",
        "file",
    ],
)
def test_a_request_without_a_run_is_as_without_tidegate(http, plain_http, path):
    def send(client):
        # The client sends everything before it reads, so an echo must fit into the socket.
        is_echo = path.startswith(("echo", "pool", "passthrough"))
        is_buffered = "observe" in path
        body = {"content": UPLOAD[:60_000] if is_echo and not is_buffered else UPLOAD}
        if path.startswith("upload"):
            body = {"files": {"file": UPLOAD}}
        response = client.post(f"/use/{path}", **body).raise_for_status()
        return response.content, is_buffered and client.get("/notes").json()

    assert send(http) == send(plain_http)


def test_a_flask_view_can_create_live(tmp_path):
    with serve(tmp_path, "flask", "threads", mode="late") as http:
        check_two_users(http, "view", "early")
        for _ in range(3):
            http.post("/use/unread")
        assert http.get("/callbacks").text == "1"  # a response that is reused does not grow


def test_the_django_middleware_works_without_the_app(tmp_path):
    with serve(tmp_path, "django", "threads", mode="late") as http:
        check_two_users(http, "view", visit="/outside?key={key}")
        # This site has its own after_req_hook, so the input has to expire without ours.
        check_two_users(http, "view", "wrap=copy_and_lose_close")
        check_two_users(http, "view", "wrap=lose_close", visit="/outside?key={key}")
        assert http.get("/notes").json() == {"after_req_hook": "called"}
