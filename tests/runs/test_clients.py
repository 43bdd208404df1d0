"""The real AI SDK, AG-UI and OpenAI clients against two node processes."""

import signal
import sys

import httpx
import pytest

from tests.multinode.support import ONE_PER_BROKER
from tests.runs.app import TOKENS
from tests.runs.node_clients import run_client
from tests.support.servers import serve_command, wait_until

pytestmark = [pytest.mark.server, pytest.mark.timeout(180)]


def serve(broker, http="tidegate.stream:DetachProtocol"):
    command = f"-m uvicorn --factory tests.runs.app:create_app --port 0 --http {http}"
    return serve_command(sys.executable, *command.split(), env={"RUNS_BROKER": broker})


def send(http, node, chat):
    body = {"id": chat, "messages": [{"parts": [{"text": "wait"}]}]}
    return http.stream("POST", f"{node}/api/chat", json=body)


@pytest.fixture(scope="module", params=ONE_PER_BROKER)
def broker(request):
    with request.param() as server:
        yield server.url


@pytest.fixture(scope="module")
def nodes(broker):
    with serve(broker) as detached, serve(broker, "httptools") as plain:
        yield detached, plain


@pytest.fixture
def http():
    with httpx.Client(timeout=60, trust_env=False, verify=False) as client:
        yield client


def test_ai_sdk_resumes_5000_tokens_on_the_other_node(nodes):
    result = run_client("ai_sdk.mjs", "long", *nodes)
    assert result == {"answers": ["".join(TOKENS)], "status": "ready", "afterwards": 204}


def test_ai_sdk_stop_on_the_other_node_cancels_the_generator(nodes):
    result = run_client("ai_sdk.mjs", "stop", *nodes)
    assert result == {"answers": ["one"], "status": "ready", "afterwards": 204}
    wait_until(lambda: "cancelled stop" in nodes[0].output)


def test_ai_sdk_reports_a_killed_producer(broker, nodes):
    with serve(broker) as producer:
        result = run_client("ai_sdk.mjs", "kill", producer, nodes[0], producer.process.pid)
    assert (result["status"], result["afterwards"]) == ("error", 200)
    assert "stopped responding" in result["error"]


def test_other_users_and_stale_stops_have_no_effect(nodes, http):
    a, b = nodes
    with send(http, a, "private") as response:
        assert response.headers["x-vercel-ai-ui-message-stream"] == "v1"
        other = {"x-user": "other"}
        assert http.get(f"{b}/api/chat/private/stream", headers=other).status_code == 204
        http.post(f"{b}/api/chat/private/stop", headers=other)
        http.post(f"{b}/api/chat/private/stop?message_id=older")
        http.post(f"{a}/release")
        assert response.read().endswith(b'{"type":"finish"}\n\ndata: [DONE]\n\n')


def test_sigterm_lets_an_active_answer_finish(broker, http):
    with serve(broker) as node, send(http, node, "deploy") as response:
        node.process.terminate()
        wait_until(lambda: "Shutting down" in node.output)
        node.process.send_signal(signal.SIGUSR1)  # It no longer listens for /release.
        assert response.read().endswith(b'{"type":"finish"}\n\ndata: [DONE]\n\n')
        node.process.wait(30)


def test_ag_ui_reattaches_fails_and_stops(nodes, http):
    assert run_client("ag_ui.mjs", *nodes) == {
        "messages": ["hi", "one two"],
        "errors": ["internal", "stopped"],
    }
    assert http.post(f"{nodes[0]}/agent", json={}).status_code == 400


def test_openai_with_heartbeats(nodes):
    import openai

    ids = set()
    for node in nodes:
        transport = openai.DefaultHttpxClient(trust_env=False)
        with openai.OpenAI(base_url=str(node), api_key="unused", http_client=transport) as client:
            completions = client.chat.completions
            for headers in {}, {"Idempotency-Key": "same"}:
                with completions.stream(
                    model="pause", messages=[], extra_headers=headers
                ) as stream:
                    final = stream.get_final_completion()
                (choice,) = final.choices
                assert (choice.message.content, choice.finish_reason) == ("one two", "stop")
                ids.add(final.id)
            with pytest.raises(openai.APIError, match=r"^the run failed; see the server log"):
                list(completions.create(model="fail", messages=[], stream=True))
    assert len(ids) == 3
