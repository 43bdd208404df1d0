"""Resumable chat routes for the Vercel AI SDK (UI message stream, version 1)."""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING, Any, Final

from starlette.responses import Response

from tidegate.integrations.common import (
    DONE,
    Chunk,
    Chunks,
    encode_chunk,
    handle_unavailable,
    to_chunk,
)
from tidegate.runs import RunProtocol

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator

    from starlette.requests import Request

    from tidegate.errors import RunFailed
    from tidegate.runs import Runs, User

__all__ = ["PROTOCOL", "resume", "stop", "stream"]


def _encode_end(failure: RunFailed | None) -> bytes:
    if failure is None:
        return DONE
    if failure.code == "stopped":
        return encode_chunk({"type": "abort"}) + DONE
    return encode_chunk({"type": "error", "errorText": failure.error})


PROTOCOL: Final = RunProtocol(_encode_end, {"x-vercel-ai-ui-message-stream": "v1"})


@handle_unavailable
async def stream(
    runs: Runs,
    request: Request,
    chat_id: str,
    source: AsyncIterator[Any],
    *,
    user: User,
    message_id: str | None = None,
    **options: Any,
) -> Response:
    """Answer ``POST /api/chat``, stopping the chat's previous answer if it is still running.

    `source` yields text deltas as strings, or UI message chunks. `message_id` identifies the
    answer and is random by default. `options` go to `EventStream`.
    """
    message_id = message_id or secrets.token_hex(12)
    chunks = Chunks(_convert(source, message_id), source)
    run = await runs.start(chat_id, chunks, user=user, metadata=message_id)
    return run.stream(request, protocol=PROTOCOL, **options)


@handle_unavailable
async def resume(
    runs: Runs,
    request: Request,
    chat_id: str,
    *,
    user: User,
    replay_finished: bool = False,
    **options: Any,
) -> Response:
    """Answer ``GET /api/chat/{id}/stream``: replay a running or failed answer, otherwise 204.

    With `replay_finished`, finished and stopped answers are also replayed while retained.
    """
    run = await runs.get(chat_id, user=user)
    if run is None or (run.status in {"finished", "stopped"} and not replay_finished):
        return Response(status_code=204)
    return run.stream(request, protocol=PROTOCOL, **options)


@handle_unavailable
async def stop(runs: Runs, chat_id: str, *, user: User, message_id: str | None = None) -> Response:
    """Stop the chat's answer and return 204. A `message_id` of another answer stops nothing."""
    run = await runs.get(chat_id, user=user)
    if run is not None and (message_id is None or message_id == run.metadata):
        await run.stop()
    return Response(status_code=204)


async def _convert(source: AsyncIterator[Any], message_id: str) -> AsyncGenerator[Chunk, None]:
    yield {"type": "start", "messageId": message_id}
    text_id = None
    finish: Chunk = {"type": "finish"}
    async for item in source:
        if item is None:
            continue
        if isinstance(item, str):
            if text_id is None:
                text_id = secrets.token_hex(4)
                yield {"type": "text-start", "id": text_id}
            yield {"type": "text-delta", "id": text_id, "delta": item}
            continue
        if text_id is not None:
            yield {"type": "text-end", "id": text_id}
            text_id = None
        chunk = to_chunk(item)
        if chunk["type"] == "finish":
            finish = chunk
        elif chunk["type"] != "start":
            yield chunk
        elif "messageMetadata" in chunk:
            yield {"type": "message-metadata", "messageMetadata": chunk["messageMetadata"]}
    if text_id is not None:
        yield {"type": "text-end", "id": text_id}
    yield finish
