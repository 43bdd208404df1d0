"""One scripted model, as each framework sees it. The prompt selects what it does."""

import asyncio
import json

from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessageChunk
from langchain_core.outputs import ChatGenerationChunk
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import interrupt
from pydantic_ai import Agent, CallDeferred, DeferredToolRequests
from pydantic_ai.models.function import DeltaThinkingPart, DeltaToolCall, FunctionModel

TOOLS = {"tool": "weather", "approval": "remove", "browser": "locate"}
CALL_ID = "call-1"
ERROR = "The model is overloaded."


class Model:
    """While `gate` is clear, an answer pauses after "Hello wor"."""

    gate = asyncio.Event()
    active = calls = 0


async def generate(prompt, has_result):
    Model.active += 1
    Model.calls += 1
    try:
        if prompt in TOOLS and not has_result:
            yield "text", "Let me see."
            yield "call", TOOLS[prompt]
            for piece in '{"ci', 'ty": ', '"Os', 'lo"}':
                yield "arguments", piece
            return
        for piece in "Hel", "lo", " w", "or":
            yield "text", piece
        await asyncio.wait_for(Model.gate.wait(), 60)
        if prompt == "error":
            raise RuntimeError(ERROR)
        for piece in "l", "d", ".":
            yield "text", piece
    finally:
        Model.active -= 1


# -- pydantic-ai ---------------------------------------------------------------------------


async def stream_pydantic(messages, _):
    parts = [part for message in messages for part in message.parts]
    prompt = [part.content for part in parts if part.part_kind == "user-prompt"][-1]
    for piece in "Let", " me", " think.":
        yield {0: DeltaThinkingPart(content=piece)}
    has_result = any(part.part_kind == "tool-return" for part in parts)
    async for kind, value in generate(prompt, has_result):
        if kind == "text":
            yield value
        elif kind == "call":
            yield {1: DeltaToolCall(name=value, tool_call_id=CALL_ID)}
        else:
            yield {1: DeltaToolCall(json_args=value)}


AGENT = Agent(
    FunctionModel(stream_function=stream_pydantic), output_type=[str, DeferredToolRequests]
)


@AGENT.tool_plain(name="weather")
async def find_weather(city: str):
    return {"city": city, "warning": None}


@AGENT.tool_plain(name="remove", requires_approval=True)
async def remove_city(city: str):
    return "removed"


@AGENT.tool_plain
async def locate(city: str):
    raise CallDeferred


# -- LangGraph -----------------------------------------------------------------------------


class ChatModel(BaseChatModel):
    _llm_type = property(lambda _: "scripted")

    def _generate(self, *_, **__):
        raise NotImplementedError

    async def _astream(self, messages, stop=None, run_manager=None, **_):
        async for kind, value in generate(messages[0].content, messages[-1].type == "tool"):
            if kind == "text":
                chunk = AIMessageChunk(value)
            else:
                call = {"name": value, "id": CALL_ID, "args": ""}
                call = call if kind == "call" else {"args": value}
                chunk = AIMessageChunk("", tool_call_chunks=[call | {"index": 0}])
            yield ChatGenerationChunk(message=chunk)


@tool
async def weather(city: str):
    """Look up the weather."""
    return "sunny"


@tool
async def remove(city: str):
    """Remove a city."""
    return "removed" if interrupt("Remove it?")["approved"] else "kept"


async def call_model(state, config):
    return {"messages": [await ChatModel().ainvoke(state["messages"], config, stream=True)]}


GRAPH = (
    StateGraph(MessagesState)
    .add_node("model", call_model)
    .add_node("tools", ToolNode([weather, remove]))
    .add_edge(START, "model")
    .add_conditional_edges("model", tools_condition)
    .add_edge("tools", "model")
    .compile(checkpointer=InMemorySaver())
)


# -- the HTTP APIs -------------------------------------------------------------------------


def generate_for(body):
    return generate(body["messages"][0]["content"], len(body["messages"]) > 1)


async def serve_openai(body):
    def encode(delta, reason=None, **more):
        choices = [{"index": 0, "delta": delta, "finish_reason": reason, "logprobs": None}]
        base = {"id": "c", "object": "chat.completion.chunk", "created": 1, "model": "scripted"}
        return f"data: {json.dumps(base | {'choices': choices} | more)}\n\n"

    yield encode({"role": "assistant", "content": "", "refusal": None})
    reason = "stop"
    try:
        async for kind, value in generate_for(body):
            if kind == "text":
                yield encode({"content": value}, obfuscation=value[::-1])
            elif kind == "call":
                reason, function = "tool_calls", {"name": value, "arguments": ""}
                call = {"index": 0, "id": CALL_ID, "type": "function", "function": function}
                yield encode({"tool_calls": [call]})
            else:
                yield encode({"tool_calls": [{"index": 0, "function": {"arguments": value}}]})
    except RuntimeError:
        yield f"data: {json.dumps({'error': {'message': ERROR, 'type': 'server_error'}})}\n\n"
        return
    yield encode({}, reason)
    yield encode(
        {}, choices=[], usage={"prompt_tokens": 1, "completion_tokens": 2, "total_tokens": 3}
    )
    yield "data: [DONE]\n\n"


async def serve_anthropic(body):
    def encode(kind, **fields):
        return f"event: {kind}\ndata: {json.dumps({'type': kind} | fields)}\n\n"

    usage = {"input_tokens": 1, "output_tokens": 2}
    message = {"id": "m", "type": "message", "role": "assistant", "model": "scripted"}
    yield encode("message_start", message=message | {"content": [], "usage": usage})
    yield encode("content_block_start", index=0, content_block={"type": "text", "text": ""})
    index = 0
    try:
        async for kind, value in generate_for(body):
            if kind == "call":
                yield encode("content_block_stop", index=0)
                index, block = 1, {"type": "tool_use", "id": CALL_ID, "name": value, "input": {}}
                yield encode("content_block_start", index=1, content_block=block)
            else:
                delta = {"type": "input_json_delta", "partial_json": value}
                delta = {"type": "text_delta", "text": value} if kind == "text" else delta
                yield encode("content_block_delta", index=index, delta=delta)
    except RuntimeError:
        yield encode("error", error={"type": "overloaded_error", "message": ERROR})
        return
    yield encode("content_block_stop", index=index)
    reason = "tool_use" if index else "end_turn"
    yield encode("message_delta", delta={"stop_reason": reason}, usage=usage)
    yield encode("message_stop")
