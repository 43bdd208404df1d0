"""Serves each producer to each client under /tidegate, and under /direct where it can itself."""

import json
import os
from contextlib import asynccontextmanager
from functools import cache

import anthropic
import openai as openai_sdk
from ag_ui.core import RunAgentInput
from ag_ui_langgraph import LangGraphAgent, add_langgraph_fastapi_endpoint
from fastapi import FastAPI, Request
from fastapi.responses import StreamingResponse
from fastapi.staticfiles import StaticFiles
from langgraph.types import Command
from pydantic_ai.ui.ag_ui import AGUIAdapter
from pydantic_ai.ui.vercel_ai import VercelAIAdapter

from tests.agents.models import AGENT, CALL_ID, GRAPH, Model, serve_anthropic, serve_openai
from tidegate import Gateway
from tidegate.integrations import ag_ui, ai_sdk, openai
from tidegate.runs import Runs

gateway = Gateway("memory:", drain_seconds=0)
runs = Runs(gateway, shutdown_timeout=0)
graph_agent = LangGraphAgent(name="graph", graph=GRAPH, emit_interrupt_outcome=True)
saved = {}


@asynccontextmanager
async def lifespan(_):
    async with gateway, runs:
        yield


app = FastAPI(lifespan=lifespan)
app.mount("/page", StaticFiles(directory=os.environ["PAGES"], html=True))


def save_as(key):
    async def save(status, output):
        saved[key] = {"status": status, "output": output}

    return save


@app.get("/healthz")
async def describe_model():
    return {"active": Model.active, "calls": Model.calls}


@app.post("/gate/{state}")
async def set_gate(state: str):
    Model.gate.set() if state == "open" else Model.gate.clear()


@app.get("/saved/{key}")
async def read_saved(key: str):
    return saved.get(key)


# -- the model's APIs and their SDKs -------------------------------------------------------


@app.post("/direct/openai/openai/chat/completions")
async def complete_openai(body: dict):
    return StreamingResponse(serve_openai(body), media_type="text/event-stream")


@app.post("/v1/messages")
async def complete_anthropic(body: dict):
    return StreamingResponse(serve_anthropic(body), media_type="text/event-stream")


@cache
def connect(name, url):
    sdk = anthropic if "Anthropic" in name else openai_sdk
    http = sdk.DefaultAsyncHttpxClient if name.startswith("Async") else sdk.DefaultHttpxClient
    url += "" if sdk is anthropic else "direct/openai/openai"
    return getattr(sdk, name)(base_url=url, api_key="unused", http_client=http(trust_env=False))


async def ask_openai(url, messages):
    """Yield text deltas, then each tool call as ``(name, input)``."""
    completions = connect("AsyncOpenAI", url).chat.completions
    async with completions.stream(model="scripted", messages=messages) as stream:
        async for event in stream:
            if event.type == "content.delta":
                yield event.delta
            elif event.type == "tool_calls.function.arguments.done":
                yield event.name, json.loads(event.arguments)


async def ask_anthropic(url, messages):
    api = connect("AsyncAnthropic", url).messages
    async with api.stream(model="scripted", messages=messages, max_tokens=9) as stream:
        async for event in stream:
            if event.type == "text":
                yield event.text
            elif event.type == "content_block_stop" and event.content_block.type == "tool_use":
                yield event.content_block.name, event.content_block.input


# -- useChat -------------------------------------------------------------------------------

CALL = {"toolCallId": CALL_ID}
APPROVAL = {"type": "tool-approval-request", "approvalId": CALL_ID} | CALL
RESULT = {"role": "user", "content": "the tool's result"}


async def answer_with_sdk(ask, url, prompt, approved):
    messages = [{"role": "user", "content": prompt}]
    if not approved:
        yield {"type": "start-step"}
        name = None
        async for item in ask(url, messages):
            if isinstance(item, str):
                yield item
            else:
                name = item[0]
                yield {"type": "tool-input-available", "toolName": name, "input": item[1]} | CALL
        if name == "remove":
            yield APPROVAL
        if name != "weather":
            return
    yield {"type": "tool-output-available", "output": None} | CALL
    yield {"type": "start-step"}
    async for item in ask(url, [*messages, RESULT]):
        yield item


async def answer_with_graph(chat_id, prompt, approved):
    given = Command(resume={"approved": True}) if approved else {"messages": [("user", prompt)]}
    config = {"configurable": {"thread_id": chat_id}}
    async for mode, data in GRAPH.astream(given, config, stream_mode=["messages", "updates"]):
        if mode == "messages":
            yield (data[0].content or None) if data[0].type != "tool" else None
        elif "__interrupt__" in data:
            yield APPROVAL
        elif "tools" in data:
            output = data["tools"]["messages"][0].content
            yield {"type": "tool-output-available", "output": output} | CALL
            yield {"type": "start-step"}
        else:
            for call in data["model"]["messages"][0].tool_calls:
                fields = {"toolName": call["name"], "input": call["args"]}
                yield {"type": "tool-input-available"} | fields | CALL


@app.post("/direct/chat/pydantic-ai")
async def chat_directly(request: Request):
    return await VercelAIAdapter.dispatch_request(request, agent=AGENT, sdk_version=7)


@app.post("/tidegate/chat/{producer}")
async def chat(request: Request, producer: str, body: dict):
    chat_id, messages = body["id"], body["messages"]
    prompt, approved = messages[0]["parts"][0]["text"], len(messages) > 1
    if producer == "pydantic-ai":
        adapter = await VercelAIAdapter.from_request(request, agent=AGENT, sdk_version=7)
        source = adapter.run_stream()
    elif producer == "langgraph":
        source = answer_with_graph(chat_id, prompt, approved)
    else:
        ask = ask_openai if producer == "openai" else ask_anthropic
        source = answer_with_sdk(ask, str(request.base_url), prompt, approved)
    saved.pop(chat_id, None)
    return await ai_sdk.stream(runs, request, chat_id, source, user=1, on_end=save_as(chat_id))


@app.get("/tidegate/chat/{producer}/{chat_id}/stream")
async def resume_chat(request: Request, chat_id: str):
    return await ai_sdk.resume(runs, request, chat_id, user=1, replay_finished=True)


@app.post("/tidegate/chat/{producer}/{chat_id}/stop")
async def stop_chat(chat_id: str):
    return await ai_sdk.stop(runs, chat_id, user=1)


# -- AG-UI ---------------------------------------------------------------------------------

add_langgraph_fastapi_endpoint(app, graph_agent, "/direct/agent/langgraph")


@app.post("/direct/agent/pydantic-ai")
async def run_directly(request: Request):
    return await AGUIAdapter.dispatch_request(request, agent=AGENT)


@app.post("/tidegate/agent/{producer}")
async def run_agent(request: Request, producer: str, body: RunAgentInput):
    if producer == "pydantic-ai":
        source = AGUIAdapter(AGENT, body).run_stream()
    else:
        source = graph_agent.clone().run(body)
    return await ag_ui.stream(runs, request, body, source, user=1, on_end=save_as(body.thread_id))


@app.post("/tidegate/agent/{producer}/{thread_id}/{run_id}/stop")
async def stop_agent(thread_id: str, run_id: str):
    return await ag_ui.stop(runs, thread_id, run_id, user=1)


# -- the openai client ---------------------------------------------------------------------


def read_synchronously(url, body):
    with connect("OpenAI", url).chat.completions.create(**body) as stream:
        yield from stream


async def translate_anthropic(url, body):
    async for item in ask_anthropic(url, body["messages"]):
        if isinstance(item, str):
            yield item
        else:
            function = {"name": item[0], "arguments": json.dumps(item[1])}
            call = {"index": 0, "id": CALL_ID, "type": "function", "function": function}
            choice = {"index": 0, "delta": {"tool_calls": [call]}, "finish_reason": "tool_calls"}
            yield {"choices": [choice]}


@app.post("/tidegate/openai/{producer}/chat/completions")
async def complete(request: Request, producer: str, body: dict):
    url, key = str(request.base_url), request.headers["idempotency-key"]
    if producer == "openai":
        source = await connect("AsyncOpenAI", url).chat.completions.create(**body)
    elif producer == "openai-sync":
        source = read_synchronously(url, body)
    else:
        source = translate_anthropic(url, body)
    return await openai.stream(runs, request, source, user=1, model="scripted", on_end=save_as(key))


@app.post("/tidegate/openai/{key}/stop")
async def stop_completion(key: str):
    await (await runs.get(key, user=1)).stop()
