"""Resumable routes for AG-UI clients."""

from __future__ import annotations

import json
import secrets
from typing import TYPE_CHECKING, Any, Final

from starlette.responses import Response

from tidegate.errors import RunFailed
from tidegate.integrations.common import (
    Chunk,
    Chunks,
    encode_chunk,
    handle_unavailable,
    to_chunk,
)
from tidegate.runs import RunProtocol
from tidegate.runs.producer import close_source
from tidegate.stream.responses import error_response

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator

    from starlette.requests import Request

    from tidegate.runs import Runs, User

__all__ = ["PROTOCOL", "stop", "stream"]


def _encode_end(failure: RunFailed | None) -> bytes:
    if failure is None:
        return b""
    return encode_chunk({"type": "RUN_ERROR", "message": failure.error, "code": failure.code})


PROTOCOL: Final = RunProtocol(_encode_end)


@handle_unavailable
async def stream(
    runs: Runs,
    request: Request,
    body: Any,
    source: AsyncIterator[Any],
    *,
    user: User,
    **options: Any,
) -> Response:
    """Start the run that `body` names. If it exists, replay it and leave `source` unused.

    `body` is the ``RunAgentInput``, as a dict or pydantic model. `source` yields text deltas as
    strings, or AG-UI events. `options` go to `EventStream`.
    """
    match to_chunk(body) if hasattr(body, "model_dump") else body:
        case {"threadId": str(thread_id), "runId": str(run_id), "messages": list()} as given:
            chunks = Chunks(_convert(source, given), source)
            run = await runs.start(_key(thread_id, run_id), chunks, user=user, replace=False)
            return run.stream(request, protocol=PROTOCOL, **options)
    await close_source(source)
    return error_response(
        400, "invalid_body", "send threadId and runId as strings, and messages as an array"
    )


@handle_unavailable
async def stop(runs: Runs, thread_id: str, run_id: str, *, user: User) -> Response:
    """Stop a run, if it exists, and return 204."""
    if (run := await runs.get(_key(thread_id, run_id), user=user)) is not None:
        await run.stop()
    return Response(status_code=204)


def _key(thread_id: str, run_id: str) -> str:
    return json.dumps(["ag-ui", thread_id, run_id])


async def _convert(source: AsyncIterator[Any], body: Chunk) -> AsyncGenerator[Chunk, None]:
    ids = {"threadId": body["threadId"], "runId": body["runId"]}
    yield {"type": "RUN_STARTED", **ids}
    # Reset the client, or a replay would apply its text and state deltas twice.
    yield {"type": "MESSAGES_SNAPSHOT", "messages": body["messages"]}
    if body.get("state") is not None:
        yield {"type": "STATE_SNAPSHOT", "snapshot": body["state"]}
    message_id = None
    finish: Chunk = {"type": "RUN_FINISHED"}
    async for item in source:
        if item is None or item == "":
            continue  # The protocol forbids empty deltas.
        if isinstance(item, str):
            if message_id is None:
                message_id = secrets.token_hex(12)
                yield {"type": "TEXT_MESSAGE_START", "messageId": message_id, "role": "assistant"}
            yield {"type": "TEXT_MESSAGE_CONTENT", "messageId": message_id, "delta": item}
            continue
        if message_id is not None:
            yield {"type": "TEXT_MESSAGE_END", "messageId": message_id}
            message_id = None
        event = to_chunk(item)
        if event["type"] == "RUN_ERROR":
            raise RunFailed(event.get("code") or "agent_error", event["message"])
        if event["type"] == "RUN_FINISHED":
            finish = event
        elif event["type"] != "RUN_STARTED":
            yield event
    if message_id is not None:
        yield {"type": "TEXT_MESSAGE_END", "messageId": message_id}
    yield finish | ids
