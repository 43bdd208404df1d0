"""Resumable routes for AG-UI clients."""

from __future__ import annotations

import json
import secrets
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from starlette.responses import Response

from tidegate.integrations.common import (
    Chunks,
    RewrittenStream,
    build_failure,
    build_merge,
    build_on_end,
    encode_chunk,
    handle_unavailable,
    pick,
    read_type,
    to_chunk,
)
from tidegate.runs import RunProtocol
from tidegate.runs.sources import close_source, to_async
from tidegate.stream.responses import error_response

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator

    from tidegate.errors import RunFailed
    from tidegate.integrations.common import AnyRequest, Chunk, Items, Save
    from tidegate.runs import Run, Runs, Source, User

__all__ = ["PROTOCOL", "resume", "start", "stop", "stream"]

_TEXT_DELTAS: Final = ("TEXT_MESSAGE_CONTENT", "TEXT_MESSAGE_CHUNK")
_REASONING_DELTAS: Final = ("REASONING_MESSAGE_CONTENT", "REASONING_MESSAGE_CHUNK")
_TOOL_DELTAS: Final = ("TOOL_CALL_ARGS", "TOOL_CALL_CHUNK")

_merge: Final = build_merge(
    dict.fromkeys(
        [*_TEXT_DELTAS, *_REASONING_DELTAS, *_TOOL_DELTAS, "THINKING_TEXT_MESSAGE_CONTENT"], "delta"
    )
)


class _InvalidBody(ValueError):
    pass


def _encode_end(failure: RunFailed | None) -> bytes:
    if failure is None:
        return b""
    return encode_chunk({"type": "RUN_ERROR", "message": failure.error, "code": failure.code})


PROTOCOL: Final = RunProtocol(_encode_end)


async def start(
    runs: Runs, body: Any, source: Source, *, user: User, on_end: Save | None = None
) -> Run:
    """Start the run that `body` names. If it exists, return it and leave `source` unused.

    Args:
        runs: where the run is stored.
        body: the ``RunAgentInput``, as a dict or pydantic model.
        source: yields text deltas as strings, or AG-UI events.
        user: the authenticated owner.
        on_end: awaited once with the run's status and the thread's messages, as dicts.

    Raises:
        ValueError: `body` is not a ``RunAgentInput``.
    """
    return await _start(runs, body, source, user, on_end, request_id=None)


@handle_unavailable
async def stream(
    runs: Runs,
    request: AnyRequest,
    body: Any,
    source: Source,
    *,
    user: User,
    on_end: Save | None = None,
    **options: Any,
) -> Response:
    """`start` a run and stream it, or `resume` it if it exists. `options` go to `EventStream`."""
    request_id = secrets.token_hex(8)
    try:
        run = await _start(runs, body, source, user, on_end, request_id=request_id)
    except _InvalidBody as error:
        return error_response(400, "invalid_body", str(error))
    response = run.stream(request, protocol=PROTOCOL, **options)
    is_new = run.metadata == request_id
    return response if is_new else RewrittenStream(response, _Replay(run).rewrite)


@handle_unavailable
async def resume(
    runs: Runs, request: AnyRequest, thread_id: str, run_id: str, *, user: User, **options: Any
) -> Response:
    """Replay a run from its start, or return 404. An ended run has no ``TOOL_CALL_*`` events."""
    if (run := await runs.get(_key(thread_id, run_id), user=user)) is None:
        return error_response(404, "unknown_run", "the run has not started, or has expired")
    return RewrittenStream(run.stream(request, protocol=PROTOCOL, **options), _Replay(run).rewrite)


@handle_unavailable
async def stop(runs: Runs, thread_id: str, run_id: str, *, user: User) -> Response:
    """Stop a run, also one that has yet to start, and return 204."""
    key = _key(thread_id, run_id)
    if (run := await runs.get(key, user=user)) is not None:
        await run.stop()  # An earlier release may have started it, without request ids.
    else:
        await runs.stop(key, user=user, request_id=run_id)
    return Response(status_code=204)


def _key(thread_id: str, run_id: str) -> str:
    return json.dumps(["ag-ui", thread_id, run_id])


async def _start(
    runs: Runs,
    body: Any,
    source: Source,
    user: User,
    on_end: Save | None,
    *,
    request_id: str | None,
) -> Run:
    match to_chunk(body) if hasattr(body, "model_dump") or isinstance(body, dict) else body:
        case {"threadId": str(thread_id), "runId": str(run_id), "messages": list()} as given:
            return await runs.start(
                _key(thread_id, run_id),
                Chunks(partial(_convert, given), source),
                user=user,
                replace=False,
                metadata=request_id,
                merge=_merge,
                request_ids=[run_id],
                on_end=build_on_end(on_end, partial(_build_messages, given["messages"])),
            )
    await close_source(to_async(source))
    raise _InvalidBody("send threadId and runId as strings, and messages as an array")


async def _convert(body: Chunk, source: AsyncIterator[Any]) -> Items:
    ids = pick(body, "threadId", "runId")
    parent = pick(body, "parentRunId") if body.get("parentRunId") else {}
    yield "message", {"type": "RUN_STARTED"} | ids | parent
    # Reset the client, or a replay would apply its text and state deltas twice.
    yield "message", {"type": "MESSAGES_SNAPSHOT", "messages": body["messages"]}
    if body.get("state") is not None:
        yield "message", {"type": "STATE_SNAPSHOT", "snapshot": body["state"]}
    text_id = None
    finish: Chunk = {"type": "RUN_FINISHED"}
    async for item in source:
        if isinstance(item, str):
            if not item:
                continue  # The protocol forbids empty deltas.
            if text_id is None:
                text_id = secrets.token_hex(12)
                first = {"type": "TEXT_MESSAGE_START", "messageId": text_id, "role": "assistant"}
                yield "message", first
            yield "message", {"type": "TEXT_MESSAGE_CONTENT", "messageId": text_id, "delta": item}
            continue
        if item is None:
            continue
        if text_id is not None:
            yield "message", {"type": "TEXT_MESSAGE_END", "messageId": text_id}
            text_id = None
        kind = read_type(event := to_chunk(item))
        if kind == "RUN_ERROR":
            raise build_failure(event.get("message"), event.get("code"))
        if kind == "RUN_FINISHED":
            finish = event
        elif kind != "RUN_STARTED":
            yield "message", event
    if text_id is not None:
        yield "message", {"type": "TEXT_MESSAGE_END", "messageId": text_id}
    yield "message", finish | ids


def _build_messages(initial: list[Chunk], events: list[Chunk]) -> list[Chunk]:
    thread = _Thread(initial)
    for event in events:
        thread.apply(event)
    return thread.messages


class _Thread:
    """The messages that a client builds from events, except for activity messages."""

    def __init__(self, messages: list[Chunk]) -> None:
        self.messages = messages
        # The latest message or tool call. A chunk event without an id continues it.
        self._open: Chunk = {}

    def apply(self, event: Chunk) -> None:
        # The client rejects a malformed event. The other messages are still worth saving.
        with suppress(AttributeError, LookupError, TypeError):
            self._apply(event)

    def _apply(self, event: Chunk) -> None:
        kind = event["type"]
        if kind == "MESSAGES_SNAPSHOT":
            self._replace(event["messages"])
            return
        if kind == "REASONING_ENCRYPTED_VALUE":
            entity = _find(self.messages + self._list_calls(), event["entityId"])
            entity |= pick(event, "encryptedValue")
            return
        if kind == "TOOL_CALL_RESULT":
            target = self._add_result(event)
        elif kind.startswith("TOOL_CALL_"):
            target = self._open = self._open_call(event)
            if kind == "TOOL_CALL_START":
                target["function"]["arguments"] = ""
            target["function"]["arguments"] += event.get("delta") or ""
        elif kind.startswith(("TEXT_MESSAGE_", "REASONING_MESSAGE_")):
            role = event.get("role") or ("assistant" if kind.startswith("TEXT") else "reasoning")
            message_id = event.get("messageId") or self._open["id"]
            target = self._open = self._open_message(message_id, role, event)
            target["content"] = (target.get("content") or "") + (event.get("delta") or "")
        else:
            return
        if event.get("metadata"):
            target["metadata"] = target.get("metadata", {}) | event["metadata"]

    def _replace(self, snapshot: list[Chunk]) -> None:
        new = {message["id"]: message for message in snapshot}
        has_reasoning = any(message["role"] == "reasoning" for message in snapshot)
        kept = [
            new.pop(message["id"], message)
            for message in self.messages
            if message["id"] in new or (message["role"] == "reasoning" and not has_reasoning)
        ]
        self.messages = [*kept, *new.values()]

    def _open_message(self, message_id: str, role: str, event: Chunk) -> Chunk:
        if not (message := _find(self.messages, message_id)):
            message = {"id": message_id, "role": role} | pick(event, "name", "subagentRunId")
            self.messages.append(message)
        return message

    def _list_calls(self) -> list[Chunk]:
        return [call for message in self.messages for call in message.get("toolCalls") or ()]

    def _open_call(self, event: Chunk) -> Chunk:
        call_id = event.get("toolCallId") or self._open["id"]
        if not (call := _find(self._list_calls(), call_id)):
            function = {"name": event["toolCallName"], "arguments": ""}
            call = {"id": call_id, "type": "function", "function": function}
            owner = self._open_message(event.get("parentMessageId") or call_id, "assistant", event)
            owner["toolCalls"] = [*(owner.get("toolCalls") or ()), call]
        return call

    def _add_result(self, event: Chunk) -> Chunk:
        fields = pick(event, "toolCallId", "content", "subagentRunId")
        if not (result := _find(self.messages, event["messageId"])):
            # A result follows its call and that message's other results.
            at = len(self.messages)
            for number, message in enumerate(self.messages, 1):
                if _find(message.get("toolCalls") or [], event["toolCallId"]) or (
                    at == number - 1 and message["role"] == "tool"
                ):
                    at = number
            self.messages.insert(at, result)
        result |= {"id": event["messageId"], "role": "tool"} | fields
        return result


def _find(entities: list[Chunk], entity_id: str) -> Chunk:
    return next((entity for entity in reversed(entities) if entity.get("id") == entity_id), {})


class _Replay:
    """Rewrites a run's events for a client that may have received some of them before."""

    def __init__(self, run: Run) -> None:
        self._ended = run.status != "running"
        self._thread = _Thread([])
        self._outdated = self._reasoning = False

    def rewrite(self, event: Chunk) -> Iterator[Chunk]:
        kind = str(event.get("type"))
        if self._ended and kind.startswith("TOOL_CALL_"):
            # Clients execute tools on these events. A snapshot adds the calls without them.
            self._thread.apply(event)
            self._outdated = True
            return
        if self._outdated:
            self._outdated = False
            yield self._snapshot()
        if kind.startswith("REASONING_MESSAGE_") and not self._reasoning:
            # Only a snapshot with reasoning removes the reasoning that the client already has.
            self._reasoning = True
            for message_id in secrets.token_hex(12), event.get("messageId"):
                empty = {"id": message_id, "role": "reasoning", "content": ""}
                yield self._snapshot(empty | pick(event, "subagentRunId"))
        if self._ended and kind == "RUN_FINISHED" and isinstance(event.get("outcome"), dict):
            event["outcome"].pop("pendingToolCallIds", None)
        yield event
        self._thread.apply(event)

    def _snapshot(self, *more: Chunk) -> Chunk:
        return {"type": "MESSAGES_SNAPSHOT", "messages": [*self._thread.messages, *more]}
