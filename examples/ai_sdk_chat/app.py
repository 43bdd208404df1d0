"""A chat whose answers survive a reload: pydantic-ai and useChat. See docs/guides/ai-sdk.md."""

import asyncio
import json
import os
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated, Any

import aiosqlite
from fastapi import Depends, FastAPI, HTTPException, Request, Response
from fastapi.staticfiles import StaticFiles
from pydantic import ValidationError
from pydantic_ai import Agent, DeferredToolRequests
from pydantic_ai.messages import ModelMessage, ToolReturnPart, UserPromptPart
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, DeltaToolCalls, FunctionModel
from pydantic_ai.ui.vercel_ai import VercelAIAdapter

from tidegate import Gateway
from tidegate.integrations import ai_sdk
from tidegate.runs import Runs

__all__ = ["app"]

HERE = Path(__file__).parent
DATABASE = os.environ.get("CHAT_DATABASE", HERE / "chat.db")


async def improvise(
    messages: list[ModelMessage], _: AgentInfo
) -> AsyncIterator[str | DeltaToolCalls]:
    """Stand in for a model, so that the example needs no API key."""
    last = messages[-1].parts[-1]
    prompt = str(last.content) if isinstance(last, UserPromptPart) else ""
    if isinstance(last, ToolReturnPart):
        yield f"The tool says: {last.content}"
    elif prompt.startswith("delete "):
        yield {0: DeltaToolCall("delete_file", json.dumps({"name": prompt[7:]}))}
    else:
        words = range(1, 2001) if prompt == "count" else f"You said: {prompt}".split()
        for number, word in enumerate(words):
            yield f" {word}" if number else str(word)
            await asyncio.sleep(0.1)


agent: Agent[None, str | DeferredToolRequests] = Agent(
    os.environ.get("MODEL") or FunctionModel(stream_function=improvise),
    output_type=[str, DeferredToolRequests],
)


@agent.tool_plain(requires_approval=True)
async def delete_file(name: str) -> str:
    """Delete a file."""
    return f"pretended to delete {name}"


async def query(sql: str, *values: str) -> list[Any]:
    async with aiosqlite.connect(DATABASE, isolation_level=None) as db:
        return list(await db.execute_fetchall(sql, values))


gateway = Gateway(os.environ.get("BROKER_URL", "memory:"))
runs = Runs(gateway, release_dependencies=True)  # An answer holds no connection of the login.


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    await query(
        "CREATE TABLE IF NOT EXISTS chats (user, id, turn, messages, PRIMARY KEY (user, id))"
    )
    async with gateway, runs:
        yield


async def current_user() -> str:
    """Replace this with your login. Until then, all visitors share their chats."""
    return "demo"


app = FastAPI(lifespan=lifespan)
User = Annotated[str, Depends(current_user)]


@app.post("/api/chat")
async def send(request: Request, user: User) -> Response:
    try:
        adapter = await VercelAIAdapter.from_request(request, agent=agent, sdk_version=7)
    except ValidationError:
        raise HTTPException(422, "the body is not a useChat request") from None
    chat_id, messages = adapter.run_input.id, (await request.json())["messages"]
    turn = secrets.token_hex(8)
    await query("REPLACE INTO chats VALUES (?, ?, ?, ?)", user, chat_id, turn, json.dumps(messages))

    async def save(_status: str, answer: dict[str, Any]) -> None:
        # A continued answer replaces its earlier version. A replaced turn updates nothing.
        chat = [one for one in messages if one["id"] != answer["id"]] + [answer]
        sql = "UPDATE chats SET messages = ? WHERE user = ? AND id = ? AND turn = ?"
        await query(sql, json.dumps(chat), user, chat_id, turn)

    return await ai_sdk.stream(runs, request, chat_id, adapter.run_stream(), user=user, on_end=save)


@app.get("/api/chat/{chat_id}")
async def load(chat_id: str, user: User) -> Response:
    rows = await query("SELECT messages FROM chats WHERE user = ? AND id = ?", user, chat_id)
    return Response(rows[0][0] if rows else "[]", media_type="application/json")


@app.get("/api/chat/{chat_id}/stream")
async def resume(request: Request, chat_id: str, user: User) -> Response:
    # The answer may have finished since the page loaded the saved messages.
    return await ai_sdk.resume(runs, request, chat_id, user=user, replay_finished=True)


@app.post("/api/chat/{chat_id}/stop")
async def stop(chat_id: str, user: User, message_id: str | None = None) -> Response:
    return await ai_sdk.stop(runs, chat_id, user=user, message_id=message_id)


@app.delete("/api/chat/{chat_id}", status_code=204)
async def delete(chat_id: str, user: User) -> None:
    await runs.discard(chat_id, user=user)  # Otherwise `resume` would replay the last answer.
    await query("DELETE FROM chats WHERE user = ? AND id = ?", user, chat_id)


app.mount("/", StaticFiles(directory=HERE / "page", html=True))
