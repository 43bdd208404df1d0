"""A resumable chat backend for the Vercel AI SDK. See docs/ai-sdk.md."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated, Any

from fastapi import Depends, FastAPI, Request, Response
from pydantic import BaseModel, Field

from tidegate import Gateway
from tidegate.integrations import ai_sdk
from tidegate.runs import Runs

gateway = Gateway(os.environ.get("BROKER_URL", "memory:"))
runs = Runs(gateway)


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with gateway, runs:
        yield


async def current_user() -> str:
    """Replace this with your login. Until then, all visitors share their chats."""
    return "demo"


class Chat(BaseModel):
    id: str
    messages: list[dict[str, Any]] = Field(min_length=1)


async def answer(chat: Chat) -> AsyncIterator[str]:
    """Replace this echo with your model's text deltas."""
    yield "You said:"
    for part in chat.messages[-1].get("parts", []):
        for word in part.get("text", "").split():
            await asyncio.sleep(0.1)
            yield f" {word}"


app = FastAPI(lifespan=lifespan)
User = Annotated[str, Depends(current_user)]


@app.post("/api/chat")
async def send(request: Request, chat: Chat, user: User) -> Response:
    return await ai_sdk.stream(runs, request, chat.id, answer(chat), user=user)


@app.get("/api/chat/{chat_id}/stream")
async def resume(request: Request, chat_id: str, user: User) -> Response:
    return await ai_sdk.resume(runs, request, chat_id, user=user, replay_finished=True)


@app.post("/api/chat/{chat_id}/stop")
async def stop(chat_id: str, user: User, message_id: str | None = None) -> Response:
    return await ai_sdk.stop(runs, chat_id, user=user, message_id=message_id)
