"""A chat that stays live across reloads and tabs: pydantic-ai and useChat.

See docs/guides/ai-sdk.md.
"""

import asyncio
import json
import os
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
SELECT_CHAT = "SELECT messages FROM chats WHERE user = ? AND id = ?"

Message = dict[str, Any]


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


@asynccontextmanager
async def edit_chat(user: str, chat_id: str) -> AsyncIterator[list[Message]]:
    """Yield the saved messages, and save the changes to that list in the same transaction."""
    async with aiosqlite.connect(DATABASE, isolation_level=None) as db:
        await db.execute("BEGIN IMMEDIATE")
        rows = list(await db.execute_fetchall(SELECT_CHAT, (user, chat_id)))
        messages = json.loads(rows[0][0]) if rows else []
        yield messages
        if messages:
            sql = "REPLACE INTO chats (user, id, messages) VALUES (?, ?, ?)"
            await db.execute(sql, (user, chat_id, json.dumps(messages)))
        await db.execute("COMMIT")


def find_message(messages: list[Message], message_id: str) -> int | None:
    ids = [message["id"] for message in messages]
    return ids.index(message_id) if message_id in ids else None


def list_approvals(message: Message, state: str) -> set[str]:
    return {part["approval"]["id"] for part in message["parts"] if part.get("state") == state}


def record_request(saved: list[Message], posted: Message) -> None:
    """Add a question to the saved messages, or check an approval against them."""
    position = find_message(saved, posted["id"])
    if posted["role"] == "user":
        if position is not None:
            del saved[position:]  # The user is retrying this question.
        saved.append(posted)
        return
    # Tidegate recognizes a repeated approval only for a while, so check the saved message.
    awaited = set() if position is None else list_approvals(saved[position], "approval-requested")
    answered = list_approvals(posted, "approval-responded")
    if not answered or not answered <= awaited:
        raise HTTPException(409, "already_answered")


def record_answer(saved: list[Message], posted: Message, answer: Message) -> None:
    """Put an answer after its question. Another tab may have added a question since."""
    position = find_message(saved, posted["id"])
    if position is None:
        return  # The chat was deleted.
    if posted["role"] == "assistant":
        saved[position] = answer  # It continues that message.
    elif position + 1 == len(saved) or saved[position + 1]["role"] == "user":
        saved.insert(position + 1, answer)
    else:
        saved[position + 1] = answer  # It replaces the attempt that the retry has stopped.


gateway = Gateway(os.environ.get("BROKER_URL", "memory:"))
runs = Runs(gateway, release_dependencies=True)  # An answer holds no connection of the login.


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    await query("CREATE TABLE IF NOT EXISTS chats (user, id, messages, PRIMARY KEY (user, id))")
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
    body = await request.json()
    if not body["messages"]:
        raise HTTPException(422, "send at least one message")
    chat_id = body["id"]
    # Only the last message is saved, because this tab may lack what another tab has added.
    posted = body["messages"][-1]
    async with edit_chat(user, chat_id) as saved:
        record_request(saved, posted)

    async def save(_status: str, answer: Message) -> None:
        async with edit_chat(user, chat_id) as saved:
            record_answer(saved, posted, answer)

    return await ai_sdk.stream(runs, request, chat_id, adapter.run_stream(), user=user, on_end=save)


@app.get("/api/chat/{chat_id}")
async def load(chat_id: str, user: User) -> Response:
    rows = await query(SELECT_CHAT, user, chat_id)
    return Response(rows[0][0] if rows else "[]", media_type="application/json")


@app.get("/api/chat/{chat_id}/stream")
async def resume(
    request: Request, chat_id: str, user: User, *, replay_finished: bool = True
) -> Response:
    return await ai_sdk.resume(runs, request, chat_id, user=user, replay_finished=replay_finished)


@app.get("/api/chat/{chat_id}/follow")
async def follow(request: Request, chat_id: str, user: User) -> Response:
    return await ai_sdk.follow(runs, request, chat_id, user=user)


@app.post("/api/chat/{chat_id}/stop")
async def stop(chat_id: str, user: User, message_id: str | None = None) -> Response:
    return await ai_sdk.stop(runs, chat_id, user=user, message_id=message_id)


@app.delete("/api/chat/{chat_id}", status_code=204)
async def delete(chat_id: str, user: User) -> None:
    await runs.discard(chat_id, user=user)  # Otherwise `resume` would replay the last answer.
    await query("DELETE FROM chats WHERE user = ? AND id = ?", user, chat_id)


app.mount("/", StaticFiles(directory=HERE / "page", html=True))
