"""Serves AG-UI runs with tool calls. A thread's id selects LangGraph or one of the scripts."""

from collections import Counter
from contextlib import asynccontextmanager

from ag_ui.core import RunAgentInput
from ag_ui_langgraph import LangGraphAgent
from fastapi import FastAPI, Request
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessageChunk
from langchain_core.outputs import ChatGenerationChunk
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition

from tests.agents.replay_scripts import SCRIPTS
from tidegate import Gateway
from tidegate.integrations import ag_ui
from tidegate.runs import Runs

ARGUMENT_TOKENS = 1000

gateway = Gateway("memory:", drain_seconds=0)
runs = Runs(gateway, shutdown_timeout=0)
executions = Counter()


class Writer(BaseChatModel):
    _llm_type = property(lambda _: "scripted")

    def _generate(self, *_, **__):
        raise NotImplementedError

    async def _astream(self, messages, stop=None, run_manager=None, **_):
        if messages[-1].type == "tool":
            yield ChatGenerationChunk(message=AIMessageChunk("Written."))
            return
        calls = [{"name": "write", "id": "call", "args": ""}]
        calls += [{"args": token} for token in ['{"text": "', *["ebb "] * ARGUMENT_TOKENS, '"}']]
        for call in calls:
            message = AIMessageChunk("", tool_call_chunks=[call | {"index": 0}])
            yield ChatGenerationChunk(message=message)


@tool
async def write(text: str):
    """Write a file."""
    executions["write"] += 1
    return f"{len(text.split())} words"


async def call_model(state, config):
    return {"messages": [await Writer().ainvoke(state["messages"], config, stream=True)]}


GRAPH = (
    StateGraph(MessagesState)
    .add_node("model", call_model)
    .add_node("tools", ToolNode([write]))
    .add_edge(START, "model")
    .add_conditional_edges("model", tools_condition)
    .add_edge("tools", "model")
    .compile(checkpointer=InMemorySaver())
)


@asynccontextmanager
async def lifespan(_):
    async with gateway, runs:
        yield


app = FastAPI(lifespan=lifespan)


@app.get("/healthz")
async def count_executions():
    return executions


@app.post("/agent")
async def run_agent(request: Request, body: RunAgentInput):
    if body.thread_id == "langgraph":
        source = LangGraphAgent(name="graph", graph=GRAPH).run(body)
    else:
        source = SCRIPTS[body.thread_id]
    return await ag_ui.stream(runs, request, body, source, user=1)


@app.post("/agent/connect")
async def connect(request: Request, body: RunAgentInput):
    return await ag_ui.connect(runs, request, body.thread_id, user=1)
