"""The adapters' handling of chunks that the real producers' scripts do not cover."""

import asyncio
import json
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from pydantic import BaseModel
from starlette.requests import Request

from tidegate import Gateway
from tidegate.integrations import ag_ui, ai_sdk, openai
from tidegate.integrations.ui_messages import build_message
from tidegate.runs import Runs

BODY = {"threadId": "t", "runId": "r", "messages": []}
CALL = {"type": "tool-input-available", "toolCallId": "c", "toolName": "locate", "input": {}}
QUESTION = {"id": "question", "role": "user", "parts": []}
ANSWER = {"id": "answer", "role": "assistant", "parts": [{"type": "text", "text": "Before."}]}
SCOPE = {"type": "http", "method": "GET", "headers": [], "query_string": b"", "path": "/"}
each_adapter = pytest.mark.parametrize("adapter", [ai_sdk, ag_ui, openai])


@pytest.fixture
async def runs():
    async with Gateway("memory:") as gateway, Runs(gateway) as runs:
        yield runs


async def script(*items):
    for item in items:
        if isinstance(item, asyncio.Event):
            item.set()
            await asyncio.sleep(600)
        yield item


async def start(runs, adapter, source, **options):
    """Start without a request, as a Celery task does."""
    if adapter is openai:
        return await openai.start(runs, source, user=1, model="m", key="k", **options)
    return await adapter.start(runs, "k" if adapter is ai_sdk else BODY, source, user=1, **options)


async def resume(runs, adapter):
    """Return the replayed chunks, or the status of another response."""
    key = ("t", "r") if adapter is ag_ui else ("k",)
    options = {"replay_finished": True} if adapter is ai_sdk else {}
    response = await adapter.resume(runs, Request(SCOPE), *key, user=1, **options)
    return await read_chunks(response) if response.status_code == 200 else response.status_code


async def read_chunks(response):
    body = bytearray()

    async def send(message):
        body.extend(message.get("body", b""))

    await response(SCOPE, asyncio.Event().wait, send)
    return [json.loads(line[6:]) for line in body.splitlines() if line.startswith(b"data: {")]


async def play(runs, adapter, *items, **options):
    """Return the status, the saved output and the replayed chunks."""
    saved = []

    async def save(*arguments):
        saved.append(arguments)

    await (await start(runs, adapter, script(*items), on_end=save, **options)).wait()
    ((status, output),) = saved
    return status, output, await resume(runs, adapter)


def read_text(adapter, output):
    if adapter is ai_sdk:
        return output["parts"][0]["text"]
    return output[0]["content"] if adapter is ag_ui else output["choices"][0]["message"]["content"]


def delta(**fields):
    return {"choices": [{"index": 0, "delta": fields}]}


@each_adapter
async def test_a_missing_run(runs, adapter):
    assert await resume(runs, adapter) == (204 if adapter is ai_sdk else 404)


@each_adapter
async def test_text_is_merged_after_the_first_token(runs, adapter):
    tokens = ["", "first", *(f" {number}" for number in range(100))]
    status, output, chunks = await play(runs, adapter, *tokens)
    assert (status, read_text(adapter, output)) == ("finished", "".join(tokens))
    assert len(chunks) < 15
    assert '"first"' in json.dumps(chunks)


@pytest.mark.parametrize(
    ("adapter", "build"),
    [
        (ai_sdk, lambda text, n: {"type": "reasoning-delta", "id": "r", "delta": text, "n": n}),
        (ai_sdk, lambda text, n: {"type": "tool-input-delta", "inputTextDelta": text, "n": n}),
        (ag_ui, lambda text, n: {"type": "TEXT_MESSAGE_CHUNK", "delta": text, "rawEvent": n}),
        (ag_ui, lambda text, n: {"type": "TOOL_CALL_ARGS", "delta": text, "toolCallId": n}),
        (openai, lambda text, n: delta(reasoning_content=text) | {"usage": n}),
        (openai, lambda text, n: {"choices": [{"index": n, "delta": {"content": text}}]}),
        (openai, lambda text, n: delta(tool_calls=[{"index": n, "function": {"arguments": text}}])),
    ],
)
async def test_only_deltas_with_equal_fields_are_merged(runs, adapter, build):
    run = await start(runs, adapter, script(*map(build, "abcd", [1, 1, 1, 2], strict=True)))
    chunks = [event.data async for event in run.events()][-4:-1]
    for chunk, expected in zip(
        chunks, map(build, ["a", "bc", "d"], [1, 1, 2], strict=True), strict=True
    ):
        assert expected.items() <= chunk.items()


async def test_logprobs_are_not_merged(runs):
    token = {"choices": [{"index": 0, "delta": {"content": "a"}, "logprobs": {"content": [{}]}}]}
    _, output, chunks = await play(runs, openai, *[token] * 4)
    assert (len(chunks), output["choices"][0]["logprobs"]) == (5, {"content": [{}] * 4})


@pytest.mark.parametrize(
    ("adapter", "error"),
    [
        (ai_sdk, {"type": "error", "errorText": "Overloaded"}),
        (ag_ui, {"type": "RUN_ERROR", "message": "Overloaded", "code": "interrupted"}),
        (openai, {"error": {"message": "Overloaded", "code": 502}}),
        (openai, {"error": "Overloaded"}),
    ],
)
async def test_an_error_chunk_fails_the_run(runs, adapter, error):
    status, output, chunks = await play(runs, adapter, "a", "b", "c", error, "d")
    assert (status, read_text(adapter, output)) == ("failed", "abc")
    assert "Overloaded" in json.dumps(chunks[-1])


async def test_an_abort_chunk_stops_the_run(runs):
    status, _, chunks = await play(runs, ai_sdk, "a", {"type": "abort"})
    assert (status, chunks[-1]) == ("stopped", {"type": "abort"})


@each_adapter
async def test_a_stop_saves_the_partial_answer(runs, adapter):
    paused, saved = asyncio.Event(), []

    async def save(status, output):
        saved.append((status, read_text(adapter, output)))

    run = await start(runs, adapter, script("a", paused), on_end=save)
    async for event in run.events():
        if '"a"' in json.dumps(event.data):
            break
    await run.stop()
    await run.wait()
    assert saved == [("stopped", "a")]


@each_adapter
@pytest.mark.parametrize("kind", ["sync", "async"])
async def test_used_and_unused_streams_are_closed(runs, adapter, kind):
    closed = []

    class Sync:
        def __iter__(self):
            yield "a"

        def close(self):
            closed.append(self)

    class Async:
        def __aiter__(self):
            return script("a")

        async def close(self):
            closed.append(self)

    sources = [(Sync if kind == "sync" else Async)() for _ in range(2)]
    for source in sources:
        assert await (await start(runs, adapter, source)).wait() == "finished"
    assert closed == sources


class State(BaseModel):
    selected: int | None = None


class Patch(BaseModel):
    op: str
    value: Any = None


class Event(BaseModel):
    type: str
    timestamp: int | None = None
    snapshot: State | None = None
    delta: list[Patch] | None = None


async def test_only_absent_fields_lose_their_null(runs):
    patches = [Patch(op="add", value=None), Patch(op="remove")]
    events = Event(type="A", snapshot=State(), timestamp=None), Event(type="B", delta=patches)
    _, _, chunks = await play(runs, ag_ui, *events)
    assert chunks[2:4] == [
        {"type": "A", "snapshot": {"selected": None}},
        {"type": "B", "delta": [{"op": "add", "value": None}, {"op": "remove"}]},
    ]


async def test_a_reused_dict_is_saved_as_it_was_sent(runs):
    def count():
        chunk = {"type": "data-count", "data": []}
        for number in range(2):
            chunk["data"].append(number)
            yield chunk

    async def save(_, output):
        saved.extend(part["data"] for part in output["parts"])

    saved = []
    await (await start(runs, ai_sdk, count(), on_end=save)).wait()
    assert saved == [[0], [0, 1]]


@pytest.mark.parametrize(
    ("body", "continues"),
    [
        ({"messages": [QUESTION, ANSWER]}, True),
        ({"message": ANSWER}, True),
        ({"messages": [ANSWER, QUESTION], "messageId": "answer"}, True),
        ({"messages": [ANSWER, QUESTION], "messageId": "question"}, False),
        ({"messages": [ANSWER], "trigger": "regenerate-message"}, False),
        ({"messages": [None, {"role": "assistant"}]}, False),
        ({"messages": 1}, False),
    ],
)
async def test_which_requests_continue_a_message(runs, body, continues):
    _, output, chunks = await play(runs, ai_sdk, "After.", body=body, message_id="new")
    texts = ["Before."] * continues + ["After."]
    assert output["id"] == chunks[0]["messageId"] == ("answer" if continues else "new")
    assert [part["text"] for part in output["parts"]] == texts
    assert [chunk["delta"] for chunk in chunks if "delta" in chunk] == texts


async def test_the_body_of_a_django_request_is_read(runs):
    scope = {"type": "http", "method": "POST", "headers": [], "query_string": b""}
    request = SimpleNamespace(scope=scope, body=json.dumps({"messages": [ANSWER]}).encode())
    await ai_sdk.stream(runs, request, "k", script("After."), user=1)
    assert (await runs.get("k", user=1)).metadata == "answer"


async def test_an_open_tool_call_is_not_replayed_as_executable(runs):
    _, output, replay = await play(runs, ai_sdk, CALL)
    assert (output["parts"][0]["state"], replay) == ("input-available", 204)
    await (await start(runs, ai_sdk, script(CALL))).wait()
    types = [chunk["type"] for chunk in await resume(runs, ai_sdk)]
    assert types == ["start", "tool-input-start", "tool-input-delta", "finish"]


async def test_an_ended_ag_ui_run_has_no_pending_tool_calls(runs):
    call = {"type": "TOOL_CALL_CHUNK", "toolCallId": "c", "toolCallName": "locate", "delta": "{}"}
    finish = {"type": "RUN_FINISHED", "outcome": {"type": "success", "pendingToolCallIds": ["c"]}}
    _, output, chunks = await play(runs, ag_ui, call, finish)
    assert output[0]["toolCalls"][0]["function"] == {"name": "locate", "arguments": "{}"}
    assert chunks[2] == {"type": "MESSAGES_SNAPSHOT", "messages": output}
    assert chunks[3]["outcome"] == {"type": "success"}


async def test_the_nulls_of_a_continued_message_are_not_replayed(runs):
    absent = dict.fromkeys(["providerExecuted", "callProviderMetadata", "output", "errorText"])
    tool = {"type": "tool-remove", "toolCallId": "c", "state": "approval-requested", "input": {}}
    parts = [
        {"type": "text", "text": "Before.", "providerMetadata": None, "approval": None},
        {"type": "source-url", "sourceId": "s", "url": "/", "title": None},
        tool | absent | {"approval": {"id": "a", "approved": None, "reason": None}},
    ]
    response = {"type": "tool-approval-response", "approvalId": "a", "approved": True}
    body = {"messages": [ANSWER | {"parts": parts}]}
    _, output, chunks = await play(runs, ai_sdk, response, body=body)
    assert "null" not in json.dumps(chunks)
    assert output["parts"][2]["state"] == "approval-responded"


@pytest.mark.parametrize("has_previous", [False, True])
async def test_the_documented_route_streams_the_answer_of_a_worker(runs, has_previous):
    page = (Path(__file__).parents[2] / "docs/guides/adapters.md").read_text()
    snippet = page[page.index("    previous = await runs.get(") :].split("\n\n")[0]
    tasks = []

    def delay(chat_id, user_id, body):
        starting = ai_sdk.start(runs, chat_id, script("New."), user=user_id, body=body)
        tasks.append(asyncio.create_task(starting))

    names = {"asyncio": asyncio, "ai_sdk": ai_sdk, "generate": SimpleNamespace(delay=delay)}
    exec(f"async def route(runs, request, chat_id, user_id, body):\n{snippet}", names)
    if has_previous:
        await (await start(runs, ai_sdk, script("Old."))).wait()
    response = await names["route"](runs, Request(SCOPE), "k", 1, {"messages": [ANSWER]})
    chunks = await read_chunks(response)
    assert (chunks[0]["messageId"], chunks[-1]["type"]) == ("answer", "finish")
    assert [chunk["delta"] for chunk in chunks if "delta" in chunk] == ["New."]


def build_data(name, value, kind="data-row"):
    return {"type": kind, "id": name, "data": value}


async def test_a_data_part_is_updated_by_its_type_and_id(runs):
    body = {"messages": [ANSWER | {"parts": [build_data("posted", 0), build_data([], 0)]}]}
    chunks = [
        build_data("posted", 1),
        build_data("posted", 2, "data-other"),
        {"type": "start-step"},
        build_data("removed", 3),
        {"type": "reset-step"},
        build_data("removed", 4),
        build_data("removed", 5),
        build_data("posted", 6) | {"transient": True},
    ]
    _, output, _ = await play(runs, ai_sdk, *chunks, body=body)
    assert [part.get("data") for part in output["parts"]] == [1, 0, 2, None, 5]


def test_the_work_for_data_parts_is_linear():
    def count_lines(parts):
        chunks = [build_data(str(number), 0) for number in range(parts)] * 2
        lines = 0

        def trace(*_):
            nonlocal lines
            lines += 1
            return trace

        previous = sys.gettrace()
        sys.settrace(trace)
        try:
            message = build_message({"parts": []}, chunks)
        finally:
            sys.settrace(previous)
        assert len(message["parts"]) == parts
        return lines

    assert count_lines(1000) < 15 * count_lines(100)


@pytest.mark.parametrize("depth", [100, 900, 5000])
@pytest.mark.parametrize("origin", ["posted", "streamed"])
async def test_a_deeply_nested_tool_input_is_saved_as_text(runs, origin, depth):
    text = "[" * depth + "]" * depth
    call = {"toolCallId": "c", "toolName": "locate"}
    if origin == "posted":
        part = call | {"type": "dynamic-tool", "state": "input-streaming", "rawInput": text}
        body = {"messages": [ANSWER | {"parts": [part]}]}
        status, output, _ = await play(runs, ai_sdk, "After.", body=body)
    else:
        first = call | {"type": "tool-input-start"}
        second = call | {"type": "tool-input-delta", "inputTextDelta": text}
        status, output, _ = await play(runs, ai_sdk, first, second, "After.")
    tool, answer = output["parts"]
    assert (status, answer["text"], tool["rawInput"]) == ("finished", "After.", text)
    assert ("input" in tool) == (depth == 100)


async def test_deeply_nested_metadata_does_not_prevent_the_save(runs):
    metadata = json.loads('{"a":' * 600 + "1" + "}" * 600)
    chunk = {"type": "message-metadata", "messageMetadata": metadata}
    status, output, _ = await play(runs, ai_sdk, chunk, chunk, "After.")
    assert (status, read_text(ai_sdk, output)) == ("finished", "After.")
