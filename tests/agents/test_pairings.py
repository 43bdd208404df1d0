"""Real producers against real clients. Tidegate must not change what a client ends up with."""

import json
import re
import secrets

import httpx
import openai
import pytest

from tests.agents.support import bundle, serve
from tests.integration.followers import PROGRAMS
from tests.runs.node_clients import run_client
from tests.support.servers import wait_until

pytestmark = [pytest.mark.server, pytest.mark.timeout(240)]

ERROR = "The model is overloaded."
HIDDEN_ERROR = "the run failed; see the server log for details"
# The prompt, and what the user does when the answer pauses after "Hello wor".
SCENARIOS = [
    ("text", "wait"),
    ("tool", "wait"),
    ("approval", "wait"),
    ("error", "wait"),
    ("text", "stop"),
    ("tool", "reload"),
]
CONTINUATIONS = [("approval", "stop"), ("approval", "reload")]


class Site:
    def __init__(self, url, http):
        self.url, self.http = url, http

    def set_gate(self, state):
        self.http.post(f"/gate/{state}")

    def read_model(self):
        return self.http.get("/healthz").json()

    def read_saved(self, key):
        wait_until(lambda: self.http.get(f"/saved/{key}").json())
        saved = self.http.get(f"/saved/{key}").json()
        return saved["status"], saved["output"]

    def wait_until_idle(self):
        wait_until(lambda: not self.read_model()["active"])


@pytest.fixture(scope="module")
def pages(tmp_path_factory):
    return tmp_path_factory.mktemp("pages")


@pytest.fixture(scope="module")
def server(pages):
    with serve("tests.agents.app:app", PAGES=str(pages)) as url:
        yield url


@pytest.fixture
def site(server):
    start = len(server.lines)
    with httpx.Client(base_url=str(server), timeout=60, trust_env=False) as http:
        site = Site(str(server), http)
        site.set_gate("open")
        yield site
        site.set_gate("open")
        print(*server.lines[start:], sep="")  # noqa: T201 - shown on failure
        site.wait_until_idle()


def expect(prompt, action):
    """Return the run's status and the answer's text."""
    status = "stopped" if action == "stop" else "failed" if prompt == "error" else "finished"
    before = "" if prompt in {"text", "error"} else "Let me see."
    return status, before + ("Hello world." if status == "finished" else "Hello wor")


def normalize(value):
    """Number the random ids, and remove times and fields that equal their default."""
    text = json.dumps(value, sort_keys=True).replace('"providerExecuted": false, ', "")
    text = re.sub(r"\d{4}-\d\d-\d\dT[\d:.]+Z?", "time", text)
    for number, quoted_id in enumerate(dict.fromkeys(re.findall(r'"id": ("[^"]{8,}")', text))):
        text = text.replace(quoted_id, f'"{number}"')
    return json.loads(text)


# -- useChat -------------------------------------------------------------------------------


@pytest.fixture(scope="module")
async def tab(browser, pages):
    bundle(PROGRAMS / "use_chat.mjs", pages / "page.js")
    (pages / "index.html").write_text('<body><script type="module" src="page.js"></script>')
    tab = await browser.new_page()
    tab.set_default_timeout(20_000)
    yield tab
    await tab.close()


async def read_chat(tab, responses):
    await tab.wait_for_function(
        f"window.responses === {responses} && /ready|error/.test(chat.status)"
    )
    state = "{messages: chat.messages, status: chat.status, error: chat.error?.message, toolCalls}"
    return json.loads(await tab.evaluate(f"JSON.stringify({state})"))


async def play_chat(tab, site, api, prompt, action):
    chat_id, direct, responses = secrets.token_hex(), api.startswith("/direct"), 1
    site.set_gate("closed")
    await tab.goto(f"{site.url}/page/?api={api}&id={chat_id}")
    await tab.wait_for_function("!!window.chat")
    await tab.evaluate("text => void chat.sendMessage({text})", prompt)
    if prompt in {"approval", "browser"}:
        await read_chat(tab, 1)
        responses = 2
        await tab.evaluate(
            "void chat.addToolApprovalResponse({id: 'call-1', approved: true})"
            if prompt == "approval"
            else "void chat.addToolOutput({tool: 'locate', toolCallId: 'call-1', output: 'here'})"
        )
    paused = "window.chat?.messages.at(-1).parts.at(-1)?.text === 'Hello wor'"
    await tab.wait_for_function(paused)
    if action == "stop":
        await tab.evaluate("chat.stop()" if direct else "")
        site.http.post(f"{api}/{chat_id}/stop")
        site.wait_until_idle()
    elif action == "reload" and not direct:
        await tab.reload()
        await tab.wait_for_function(paused)
        responses = 1
    site.set_gate("open")
    return chat_id, await read_chat(tab, responses)


@pytest.mark.browser
@pytest.mark.parametrize(
    ("producer", "prompt", "action"),
    [
        *(("pydantic-ai", *scenario) for scenario in [*CONTINUATIONS, ("browser", "reload")]),
        *(
            (producer, *scenario)
            for producer in ("pydantic-ai", "langgraph", "openai", "anthropic")
            for scenario in SCENARIOS
        ),
    ],
)
async def test_use_chat(tab, site, producer, prompt, action):
    calls = site.read_model()["calls"]
    chat_id, state = await play_chat(tab, site, f"/tidegate/chat/{producer}", prompt, action)
    status, text = expect(prompt, action)
    _, answer = state["messages"]
    assert "".join(part["text"] for part in answer["parts"] if part["type"] == "text") == text
    tools = [part["state"] for part in answer["parts"] if "toolCallId" in part]
    assert tools == ["output-available"] * text.startswith("Let")
    error = ERROR if producer == "pydantic-ai" else HIDDEN_ERROR
    assert state.get("error") == (error if status == "failed" else None)
    assert normalize(site.read_saved(chat_id)) == normalize([status, answer])

    if producer == "pydantic-ai":
        await tab.reload()
        assert normalize(await read_chat(tab, 1)) == normalize(state | {"toolCalls": []})
    assert site.read_model()["calls"] - calls == 1 + len(tools)
    if producer == "pydantic-ai":
        _, direct = await play_chat(tab, site, "/direct/chat/pydantic-ai", prompt, action)
        if action == "reload":
            direct["toolCalls"] = ["weather"] * (prompt == "tool") + ["remove"] * (
                prompt == "approval"
            )
        assert normalize(state) == normalize(direct)


@pytest.mark.browser
async def test_use_chat_denies_a_replayed_approval_request(tab, site):
    await tab.goto(f"{site.url}/page/?api=/tidegate/chat/pydantic-ai&id={secrets.token_hex()}")
    await tab.wait_for_function("!!window.chat")
    await tab.evaluate("void chat.sendMessage({text: 'approval'})")
    state = await read_chat(tab, 1)
    await tab.reload()
    assert normalize(await read_chat(tab, 1)) == normalize(state | {"toolCalls": []})
    await tab.evaluate("void chat.addToolApprovalResponse({id: 'call-1', approved: false})")
    state = await read_chat(tab, 2)
    assert state["messages"][1]["parts"][-1]["text"] == "Hello world."
    await tab.reload()
    assert normalize(await read_chat(tab, 1)) == normalize(state | {"toolCalls": []})


# -- @ag-ui/client -------------------------------------------------------------------------


@pytest.fixture(scope="module")
def ag_ui_client(pages):
    """Node loads the bundle three times as fast as its modules."""
    bundle(PROGRAMS / "ag_ui_agent.mjs", pages / "ag_ui_agent.mjs")
    return pages / "ag_ui_agent.mjs"


@pytest.mark.parametrize(("prompt", "action"), [*SCENARIOS, ("approval", "reload")])
@pytest.mark.parametrize("producer", ["pydantic-ai", "langgraph"])
def test_ag_ui(site, ag_ui_client, producer, prompt, action):
    urls = (f"{site.url}/{way}/agent/{producer}" for way in ("tidegate", "direct"))
    state, direct = run_client(ag_ui_client, prompt, action, *urls)
    replay, saved = state.pop("replay"), site.read_saved(state.pop("threadId"))
    status, text = expect(prompt, action)
    answers = [message for message in state["messages"] if message["role"] == "assistant"]
    assert "".join(message.get("content", "") for message in answers) == text
    assert saved == (status, state["messages"])
    assert replay == state | {"toolCalls": []}
    if action == "stop":
        assert state.pop("error") == "the run was stopped"
        direct.pop("error", None)
    assert normalize(state) == normalize(direct)


# -- openai --------------------------------------------------------------------------------


def play_completion(site, path, prompt, action):
    key, direct = secrets.token_hex(), path.startswith("/direct")
    messages = [{"role": "user", "content": prompt}]
    http = openai.DefaultHttpxClient(trust_env=False)
    with openai.OpenAI(base_url=site.url + path, api_key="unused", http_client=http) as client:

        def ask(key, action):
            headers, error = {"Idempotency-Key": key}, None
            options = {"model": "scripted", "messages": messages, "extra_headers": headers}
            with client.chat.completions.stream(**options) as stream:
                try:
                    for event in stream:
                        if event.type != "content.delta" or event.snapshot != "Hello wor":
                            continue
                        if action == "stop" and not direct:
                            site.http.post(f"/tidegate/openai/{key}/stop")
                            if "sync" in path:
                                site.set_gate("open")  # A thread ends at its next token.
                        elif action == "wait":
                            site.set_gate("open")
                        else:
                            break
                except openai.APIError as raised:
                    error = raised.message
                return stream.current_completion_snapshot, error

        site.set_gate("closed")
        if prompt == "approval":
            # The client approves a call by sending its result.
            (call,) = ask(f"{key}-call", "wait")[0].choices[0].message.tool_calls
            messages.append({"role": "tool", "tool_call_id": call.id, "content": "removed"})
        if action == "reload" and not direct:
            ask(key, action)
        return key, *ask(key, "stop" if action == "stop" else "wait")


def summarize(completion):
    choice = completion.choices[0]
    calls = [
        (call.id, call.function.name, json.loads(call.function.arguments))
        for call in choice.message.tool_calls or ()
    ]
    return choice.message.role, choice.message.content, calls, choice.finish_reason


@pytest.mark.parametrize(("prompt", "action"), [*SCENARIOS[:-1], ("text", "reload")])
@pytest.mark.parametrize("producer", ["openai", "openai-sync", "anthropic"])
def test_openai(site, producer, prompt, action):
    _, direct, direct_error = play_completion(site, "/direct/openai/openai", prompt, action)
    key, completion, error = play_completion(site, f"/tidegate/openai/{producer}", prompt, action)
    site.wait_until_idle()
    status, output = site.read_saved(key)
    assert status == expect(prompt, action)[0]
    assert direct_error == (ERROR if status == "failed" else None)
    assert error == {"failed": HIDDEN_ERROR, "stopped": "the run was stopped"}.get(status)
    saved = openai.types.chat.ChatCompletion.construct(**output)
    assert summarize(completion) == summarize(direct) == summarize(saved)
    if producer != "anthropic":
        assert completion.usage == direct.usage == saved.usage
