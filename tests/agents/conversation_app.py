"""examples/ai_sdk_chat, with a tool that records its calls, AG-UI routes and a Celery task.

The example's folder must be on the path.
"""

import asyncio
import json
import os
from pathlib import Path

import app as example
from celery import Celery
from fastapi import FastAPI, Request
from pydantic_ai import Agent, DeferredToolRequests
from pydantic_ai.messages import UserPromptPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.ui.ag_ui import AGUIAdapter
from pydantic_ai.ui.vercel_ai import VercelAIAdapter

from tidegate import Gateway
from tidegate.integrations import ag_ui, ai_sdk
from tidegate.runs import Runs

FOLDER = Path(example.__file__).parent
USER = "demo"


async def improvise(messages, info):
    """Like the example's model, but "hold NAME" pauses until the file NAME exists."""
    last = messages[-1].parts[-1]
    if not (isinstance(last, UserPromptPart) and last.content.startswith("hold ")):
        async for item in example.improvise(messages, info):
            yield item
        return
    (FOLDER / "producer.pid").write_text(str(os.getpid()))
    yield "Before"
    while not (FOLDER / last.content.removeprefix("hold ")).exists():  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    yield " and after"


example.agent = Agent(
    FunctionModel(stream_function=improvise), output_type=[str, DeferredToolRequests]
)


@example.agent.tool_plain(requires_approval=True)
async def delete_file(name: str) -> str:
    with (FOLDER / "calls").open("a") as calls:
        calls.write(f"{name}\n")
    return f"deleted {name}"


app = FastAPI(lifespan=example.lifespan)


@app.post("/agent")
async def run_agent(request: Request):
    adapter = await AGUIAdapter.from_request(request, agent=example.agent)

    async def save(_status, messages):
        async with example.edit_chat(USER, adapter.run_input.thread_id) as saved:
            saved[:] = messages

    source = adapter.run_stream()
    return await ag_ui.stream(
        example.runs, request, adapter.run_input, source, user=USER, on_end=save
    )


@app.post("/agent/connect")
async def connect(request: Request):
    return await ag_ui.connect(example.runs, request, (await request.json())["threadId"], user=USER)


@app.post("/agent/{thread_id}/{run_id}/stop")
async def stop(thread_id: str, run_id: str):
    return await ag_ui.stop(example.runs, thread_id, run_id, user=USER)


celery = Celery(__name__, broker=os.environ.get("TASK_BROKER"))


@celery.task(name="generate", acks_late=True, reject_on_worker_lost=True)
def generate(chat_id, body):
    async def save(_status, answer):
        async with example.edit_chat(USER, chat_id) as saved:
            example.record_answer(saved, body["messages"][-1], answer)

    async def produce():
        async with example.edit_chat(USER, chat_id) as saved:
            if saved[-1]["id"] != body["messages"][-1]["id"]:
                return  # Celery has repeated a task that had saved its answer.
        run_input = VercelAIAdapter.build_run_input(json.dumps(body).encode())
        source = VercelAIAdapter(example.agent, run_input, sdk_version=7).run_stream()
        async with Gateway(os.environ["TASK_BROKER"]) as gateway, Runs(gateway) as runs:
            run = await ai_sdk.start(runs, chat_id, source, user=USER, body=body, on_end=save)
            await run.wait()

    asyncio.run(produce())


if "TASK_BROKER" in os.environ:

    @app.post("/api/chat")
    async def queue(request: Request):
        body = await request.json()
        async with example.edit_chat(USER, body["id"]) as saved:
            example.record_request(saved, body["messages"][-1])
        previous = await example.runs.get(body["id"], user=USER)
        if previous and body["messages"][-1]["role"] == "user":
            await previous.stop()
        generate.delay(body["id"], body)
        return await ai_sdk.stream_queued(
            example.runs, request, body["id"], user=USER, body=body, previous=previous
        )


app.mount("/", example.app)
