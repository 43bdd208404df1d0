"""Streams a run as OpenAI Chat Completions chunks."""

from __future__ import annotations

import secrets
import time
from typing import TYPE_CHECKING, Any, Final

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
    from starlette.responses import Response

    from tidegate.errors import RunFailed
    from tidegate.runs import Runs, User

__all__ = ["PROTOCOL", "stream"]


def _encode_end(failure: RunFailed | None) -> bytes:
    if failure is None:
        return DONE
    error = {"message": failure.error, "type": "server_error", "code": failure.code}
    return encode_chunk({"error": error})


PROTOCOL: Final = RunProtocol(_encode_end)


@handle_unavailable
async def stream(
    runs: Runs,
    request: Request,
    source: AsyncIterator[Any],
    *,
    user: User,
    model: str,
    key: str | None = None,
    **options: Any,
) -> Response:
    """Answer a streaming ``POST /v1/chat/completions``.

    `source` yields text deltas as strings, or complete chunks. The run's `key` defaults to the
    ``Idempotency-Key`` header, then to the completion's id. A known key replays that run and
    leaves `source` unused. `options` go to `EventStream`.
    """
    completion_id = f"chatcmpl-{secrets.token_hex(12)}"
    key = key or request.headers.get("idempotency-key") or completion_id
    base = {
        "id": completion_id,
        "object": "chat.completion.chunk",
        "created": int(time.time()),
        "model": model,
    }
    run = await runs.start(key, Chunks(_convert(source, base), source), user=user, replace=False)
    return run.stream(request, protocol=PROTOCOL, **options)


async def _convert(source: AsyncIterator[Any], base: Chunk) -> AsyncGenerator[Chunk, None]:
    role = {"role": "assistant"}
    finished = False
    async for item in source:
        if item is None:
            continue
        if isinstance(item, str):
            yield base | {
                "choices": [{"index": 0, "delta": role | {"content": item}, "finish_reason": None}]
            }
            role = {}
        else:
            chunk = to_chunk(item)
            finished |= any(choice.get("finish_reason") for choice in chunk.get("choices", ()))
            yield base | chunk | {"id": base["id"]}
    if not finished:
        yield base | {"choices": [{"index": 0, "delta": role, "finish_reason": "stop"}]}
