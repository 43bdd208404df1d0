"""The blocking calls of runs and adapters, in the views of Flask and Django."""

import inspect
import json
import math
from contextlib import ExitStack, closing

import pytest
from sqlalchemy import MetaData, create_engine
from starlette.applications import Starlette
from starlette.testclient import TestClient

from tests.support.ports import free_port
from tests.support.servers import read_to_end, unchunked, wait_until
from tests.sync_runs.running import (
    HELD,
    build_question,
    create_site,
    lay_out,
    read_deltas,
    read_example,
    run_python,
    run_site,
    serve_site,
    write_words,
)
from tidegate import Gateway, Live
from tidegate.integrations import ag_ui, ai_sdk, openai
from tidegate.runs import Runs

pytestmark = [pytest.mark.linux, pytest.mark.server, pytest.mark.timeout(300)]

FRAMEWORKS = "flask", "django"


@pytest.fixture(scope="module", params=FRAMEWORKS)
def site(request, tmp_path_factory):
    with run_site(tmp_path_factory.mktemp("site"), request.param) as site:
        yield site


def check_chat(site):
    """Ask several questions at once, reload one answer and stop another."""
    names = "first", "second", "reloaded", "stopped"
    with ExitStack() as stack:
        streams = {name: stack.enter_context(closing(site.ask(name, hold=1))) for name in names}
        for name, stream in streams.items():
            assert next(stream) == f"{name}-0 "
        assert site.load_answers("first") == []

        streams["reloaded"].close()
        resumed = stack.enter_context(closing(site.resume("reloaded")))
        assert next(resumed) == "reloaded-0 "
        other_user = {"Cookie": "user=8"}
        assert site.http.get("/api/chat/first/stream", headers=other_user).status_code == 204
        assert site.http.post("/api/chat/first/stop", headers=other_user).status_code == 204

        assert site.http.post("/api/chat/stopped/stop").status_code == 204
        assert list(streams["stopped"]) == ["abort"]
        assert site.load_answers("stopped") == ["stopped-0 "]

        del streams["stopped"]
        for name, stream in (streams | {"reloaded": resumed}).items():
            site.release(name)
            assert "".join(stream) == f"{name}-1 {name}-2 finish"
            assert site.load_answers(name) == [write_words(name, 3)]
    wait_until(lambda: all(map(site.was_closed, names)))


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_the_example_is_short(framework):
    assert len(read_example(framework).splitlines()) < 30


def test_answers_hold_no_worker(site):
    check_chat(site)


@pytest.mark.parametrize(
    ("framework", "server"),
    [
        pytest.param("flask", "flask", marks=pytest.mark.long),
        ("django", "runserver"),
        ("django", "asgi"),
        ("django", "no-lifespan"),
        pytest.param("django", "tidegate-asgi", marks=pytest.mark.long),
        pytest.param("django", "gthread", marks=pytest.mark.long),
        pytest.param("flask", "uwsgi-threads", marks=pytest.mark.long),
        pytest.param("django", "uwsgi-router", marks=pytest.mark.long),
    ],
)
def test_other_servers(tmp_path, framework, server):
    with run_site(tmp_path, framework, server) as site:
        check_chat(site)
    assert HELD not in site.server.output


def test_raw_runs(site):
    assert site.do("status", "raw") is None
    assert site.do("start", "raw") is True
    text = site.http.get("/do/stream/raw").text
    assert "data: raw-2 " in text
    assert "event: run_finished" in text
    assert site.load("raw") == [
        {"id": "raw", "status": "finished", "output": ["raw-0 ", "raw-1 ", "raw-2 "]}
    ]

    cursor = text.split("id: ")[1].partition("\n")[0]
    rest = site.http.get("/do/stream/raw", headers={"Last-Event-ID": cursor}).text
    assert "raw-0" not in rest
    assert "raw-1" in rest
    assert site.http.get("/do/stream/raw", headers={"Last-Event-ID": "end"}).status_code == 204
    assert site.http.head("/do/stream/raw").headers["content-type"] == "text/event-stream"

    site.do("discard", "raw")
    assert site.do("status", "raw") is None


@pytest.mark.parametrize("action", ["stop", "stop_run"])
def test_stop_a_raw_run(site, action):
    key = f"held-{action}"
    site.do("ai_start", key)
    assert site.do(action, key) is True
    assert site.do("status", key) == "stopped"
    wait_until(lambda: site.load(key))
    assert site.load(key)[0]["status"] == "stopped"


def test_ag_ui(site):
    assert "RUN_FINISHED" in site.http.post("/do/ag_stream/thread").text
    assert site.load("thread")[0]["output"][0]["content"] == write_words("thread", 3)
    assert site.do("ag_start", "thread") is False
    assert "thread-0" in site.http.get("/do/ag_resume/thread").text
    site.do("ag_discard", "thread")
    assert site.http.get("/do/ag_resume/thread").json()["code"] == "unknown_run"

    assert site.do("ag_start", "held-thread") is True
    assert site.http.post("/do/ag_stop/held-thread").status_code == 204
    assert '"code":"stopped"' in site.http.get("/do/ag_resume/held-thread").text


def test_openai(site):
    response = site.http.post("/do/openai_stream/reply", headers={"Idempotency-Key": "reply"})
    assert response.text.endswith("data: [DONE]\n\n")
    [choice] = site.load("reply")[0]["output"]["choices"]
    assert choice["message"]["content"] == write_words("reply", 3)
    assert site.do("openai_start", "reply") is False
    assert "reply-0" in site.http.get("/do/openai_resume/reply").text
    wait_until(lambda: "tidegate-run" not in site.do("threads"))  # also those of the repeat


def test_the_adapter_reads_the_posted_messages(site):
    body = build_question("continued")
    body["messages"][0]["role"] = "assistant"
    response = site.http.post("/api/chat", json=body)
    assert '"messageId":"question-continued"' in response.text


def test_an_unread_body_does_not_reset_the_connection(site):
    with site.connect("/do/ag_stream/upload", {"data": "x" * 3_000_000}) as sock:
        assert b"RUN_FINISHED" in unchunked(read_to_end(sock))


def test_an_async_call_names_sync(site):
    assert "ai_sdk.sync.stream" in site.http.get("/await").json()
    assert site.was_closed("awaited")


@pytest.mark.parametrize("threads", [0, 1])
def test_a_thread_cannot_start(site, threads):
    site.start("warm")
    name = f"refused-{threads}"
    site.do("limit_threads", threads)
    try:
        response = site.http.post("/api/chat", json=build_question(name))
    finally:
        site.do("limit_threads", -1)
    assert response.status_code == 503
    assert site.was_closed(name)
    assert site.do("status", name) is None
    wait_until(lambda: "tidegate-run" not in site.do("threads"))


@pytest.mark.parametrize("framework", ["flask", pytest.param("django", marks=pytest.mark.long)])
def test_the_service_cannot_start(tmp_path, framework):
    address = f"127.0.0.1:{free_port()}"
    create_site(tmp_path, framework, broker=f"redis://{address}")
    with serve_site(tmp_path, may_fail=True) as site:
        for name, threads in ("no-thread", 0), ("no-broker", -1):
            site.do("limit_threads", threads)
            response = site.http.post("/api/chat", json=build_question(name))
            assert response.status_code == 503
            assert address not in response.text
            assert site.was_closed(name)
        assert site.http.get("/api/chat/chat/stream").status_code == 503


def test_the_worker_streams_if_a_middleware_interferes(tmp_path):
    with run_site(tmp_path, "flask") as site:
        assert "".join(site.ask("passed", "?wsgi=forward")).endswith("finish")
        assert HELD not in site.server.output
        for name in "once", "twice":
            assert "".join(site.ask(name, "?wsgi=compress")) == write_words(name, 3) + "finish"
    assert site.server.output.count(HELD) == 1


def test_the_first_answer_does_not_wait_for_its_own_write_lock(tmp_path, redis_url):
    with run_site(tmp_path, "django", broker=redis_url, ATOMIC_REQUESTS=True) as site:
        assert "".join(site.ask("atomic")) == write_words("atomic", 3) + "finish"
        assert site.load_answers("atomic") == [write_words("atomic", 3)]


def test_stream_with_context(tmp_path):
    with run_site(tmp_path, "flask", runs={"shutdown_timeout": math.inf}) as site:
        response = site.http.post("/contextual/stream")
        assert list(read_deltas(response.iter_lines())) == ["/contextual/stream", "finish"]
        site.http.post("/contextual/start").raise_for_status()
        assert "/contextual/start" in site.http.get("/do/stream/start").text


FLASK_TEST = """
import json, sys
from main import app
from tests.sync_runs.flask_shop import create_tables, live

create_tables()
client = app.test_client()
for _ in range(2):
    print(client.post("/api/chat", json=json.loads(sys.argv[1])).text)
    assert client.post("/do/status/tested").json == "finished"
    live.close()
assert len(client.get("/api/chat/tested").json) == 3
assert client.post("/api/chat", json=json.loads(sys.argv[2])).text
assert "max_bytes" in client.get("/api/chat/large/stream").text
assert client.post("/do/start/plain").json
assert "data: plain-2" in client.get("/do/stream/plain").text
for question in {}, {"id": "empty", "messages": []}:
    assert client.post("/api/chat", json=question).status_code == 400
"""
DJANGO_TEST = """
import json, sys, unittest
from tests.sync_runs.django_shop import create_tables
from django.test import TransactionTestCase
from django.test.runner import DiscoverRunner

class Chat(TransactionTestCase):
    def test_client(self):
        create_tables()
        response = self.client.post("/api/chat", sys.argv[1], "application/json")
        print(response.getvalue().decode())
        assert len(self.client.get("/api/chat/tested").json()) == 2
        assert self.client.post("/api/chat", sys.argv[2], "application/json").getvalue()
        assert b"max_bytes" in self.client.get("/api/chat/large/stream").getvalue()
        assert self.client.post("/do/start/plain").json()
        assert b"data: plain-2" in self.client.get("/do/stream/plain").getvalue()
        for question in {}, {"id": "empty", "messages": []}:
            with self.assertLogs("django.request"):
                response = self.client.post("/api/chat", question, "application/json")
            assert response.status_code == 400

    async def test_client_async(self):
        response = await self.async_client.post("/api/chat", sys.argv[1], "application/json")
        print(b"".join([piece async for piece in response]).decode())

sys.exit(DiscoverRunner(verbosity=0, interactive=False).run_tests(["__main__"]))
"""


@pytest.mark.parametrize(
    ("framework", "database"),
    [("flask", "memory"), ("flask", "file"), ("django", "file"), ("django", "postgres")],
)
def test_test_clients(tmp_path, request, framework, database):
    url = "sqlite://" if database == "memory" else None
    if database == "postgres":
        url = request.getfixturevalue("postgres_url")
    lay_out(tmp_path, framework, url=url, runs={"max_bytes": 5000})
    program = FLASK_TEST if framework == "flask" else DJANGO_TEST
    questions = build_question("tested"), build_question("large", padding=5000)
    output = run_python(tmp_path, "-c", program, *map(json.dumps, questions))
    assert "".join(read_deltas(output.splitlines())) == (write_words("tested", 3) + "finish") * 2
    assert "WARNING" not in output
    assert "Traceback" not in output


def test_a_synchronous_route_of_starlette(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/app.db")
    metadata = MetaData()
    live = Live(engine, metadata=metadata)
    metadata.create_all(engine)
    engine.dispose()
    app = Starlette()
    live.channels(app)(lambda _: [])
    app.add_route("/", lambda request: ai_sdk.sync.stream(live.runs, request, "c", ["Hi"], user=7))
    with TestClient(app) as client:
        assert list(read_deltas(client.get("/").iter_lines())) == ["Hi", "finish"]


def test_sync_needs_a_hosted_gateway():
    with pytest.raises(RuntimeError, match=r"live\.runs"):
        Runs(Gateway("memory:")).sync.get("chat", user=7)


@pytest.mark.parametrize("adapter", [ai_sdk, ag_ui, openai])
def test_start_has_the_same_parameters(adapter):
    blocking = inspect.signature(adapter.sync.start).parameters
    assert list(blocking) == list(inspect.signature(adapter.start).parameters)
