"""Resumable routes for AG-UI clients."""

from __future__ import annotations

import json
import re
import secrets
from contextlib import AsyncExitStack, aclosing, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from starlette.responses import Response

from tidegate.errors import RunFailed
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
    warn_of_foreign_chunk,
)
from tidegate.runs import RunProtocol, blocking
from tidegate.runs.claims import StartRules
from tidegate.runs.follow_stream import FollowProtocol
from tidegate.runs.reader import INTERRUPTED, interruption
from tidegate.runs.sources import close_source, to_async
from tidegate.stream.responses import error_response

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Iterator

    from tidegate.integrations.common import AnyRequest, Chunk, Items, Save
    from tidegate.runs import Run, Runs, Source, User

__all__ = ["PROTOCOL", "connect", "discard", "resume", "start", "stop", "stream", "sync"]

# EventType of the package ag-ui-protocol, and the older THINKING_* types, which clients convert.
_EVENT_TYPES: Final = re.compile(
    r"(TEXT|REASONING)_MESSAGE_(START|CONTENT|END|CHUNK)|TOOL_CALL_(START|ARGS|END|CHUNK|RESULT)"
    r"|(STATE|ACTIVITY)_(SNAPSHOT|DELTA)|MESSAGES_SNAPSHOT|RAW|CUSTOM"
    r"|(RUN|SUBAGENT)_(STARTED|FINISHED|ERROR)|STEP_(STARTED|FINISHED)"
    r"|REASONING_(START|END|ENCRYPTED_VALUE)"
    r"|THINKING_(START|END)|THINKING_TEXT_MESSAGE_(START|CONTENT|END)"
)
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
    return encode_chunk(_build_error(failure))


def _build_error(failure: RunFailed) -> Chunk:
    return {"type": "RUN_ERROR", "message": failure.error, "code": failure.code}


PROTOCOL: Final = RunProtocol(_encode_end)


async def start(
    runs: Runs, body: Any, source: Source, *, user: User, on_end: Save | None = None
) -> Run:
    """Start the run that `body` names. If it exists, return it and leave `source` unused.

    A new run stops the thread's previous one. If `user` is ``None``, different visitors could have
    the same thread id, so their runs neither stop nor join each other.

    A run that failed with ``producer_lost`` or ``shutdown`` starts again, as when a task queue
    repeats a task. If its status is still ``running``, this call first waits up to
    ``producer_timeout`` for its heartbeat. A run does not start again if the thread has a newer
    run, or if it resumes an interrupt, because the approved tool may have run.

    Args:
        runs: where the run is stored.
        body: the ``RunAgentInput``, as a dict or pydantic model.
        source: yields text deltas as strings, or AG-UI events.
        user: the authenticated owner.
        on_end: awaited once with the run's status and the thread's messages, as dicts.

    Raises:
        ValueError: `body` is not a ``RunAgentInput``.
        RunFailed: ``already_answered``, if an expired run has resumed the same interrupt.
    """
    return await _start(runs, body, source, user, on_end, restart=True)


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
    try:
        run = await _start(runs, body, source, user, on_end, restart=False)
    except _InvalidBody as error:
        return error_response(400, "invalid_body", str(error))
    response = run.stream(request, protocol=PROTOCOL, **options)
    return response if run.created else RewrittenStream(response, _ReplayRewriter(run).rewrite)


@handle_unavailable
async def resume(
    runs: Runs, request: AnyRequest, thread_id: str, run_id: str, *, user: User, **options: Any
) -> Response:
    """Replay a run from its start, or return 404. An ended run has no ``TOOL_CALL_*`` events."""
    if (run := await runs.get(_key(thread_id, run_id), user=user)) is None:
        return error_response(404, "unknown_run", "the run has not started, or has expired")
    return RewrittenStream(
        run.stream(request, protocol=PROTOCOL, **options), _ReplayRewriter(run).rewrite
    )


@handle_unavailable
async def connect(
    runs: Runs, request: AnyRequest, thread_id: str, *, user: User, **options: Any
) -> Response:
    """Serve ``connectAgent``: replay the thread's latest run, and then stream each later one.

    The response ends between two runs, after ``max_age`` (±10%) or when this node shuts down. It is
    a 403 if `user` is ``None``, because visitors can share a thread id. For ``max_age`` and the
    other `options`, see `ai_sdk.follow`.
    """
    if user is None:
        return error_response(403, "login_required", "only a user's thread can be followed; log in")
    encoder = _ThreadEncoder()
    protocol = FollowProtocol(encoder.encode, encode_closing=encoder.encode_closing)
    key = _thread_key(thread_id)
    return await runs.stream_following(request, key, user=user, protocol=protocol, **options)


@handle_unavailable
async def stop(runs: Runs, thread_id: str, run_id: str, *, user: User) -> Response:
    """Stop a run, also one that has yet to start, and return 204."""
    key = _key(thread_id, run_id)
    if (run := await runs.get(key, user=user)) is not None:
        await run.stop()  # Its stored record may have no request id.
    else:
        await runs.stop(key, user=user, request_id=run_id)
    return Response(status_code=204)


async def discard(runs: Runs, thread_id: str, *, user: User) -> None:
    """Stop a thread's runs and delete their events, as when the thread is deleted.

    `connect` and `resume` then cannot replay them. ``on_end`` is not called, unless a run was
    already ending.

    Raises:
        ValueError: `user` is ``None``.
        BrokerUnavailable: some runs may still exist; call again.
    """
    if user is None:
        raise ValueError(
            "cannot discard a thread with user=None, because visitors can share a thread id. Give "
            "each visitor an id, such as that of the session, and pass it as user to every call."
        )
    await runs.discard(_thread_key(thread_id), user=user)


class _Sync:
    """The same functions for a synchronous view, with Flask's or Django's request and response."""

    resume = staticmethod(blocking.make_responder(resume))
    """Takes the arguments of the async `resume`."""
    stop = staticmethod(blocking.make_responder(stop))
    """Takes the arguments of the async `stop`."""

    @staticmethod
    def start(
        runs: Runs,
        body: Any,
        source: Source,
        *,
        user: User,
        on_end: blocking.SyncOnEnd | None = None,
    ) -> Run:
        return blocking.call(start, runs, body, source, user=user, on_end=on_end)

    @staticmethod
    def stream(
        runs: Runs,
        request: AnyRequest,
        body: Any,
        source: Source,
        *,
        user: User,
        on_end: blocking.SyncOnEnd | None = None,
        **options: Any,
    ) -> Any:
        options |= {"user": user, "on_end": on_end}
        return blocking.respond(stream, runs, request, body, source, **options)

    @staticmethod
    def discard(runs: Runs, thread_id: str, *, user: User) -> None:
        blocking.call(discard, runs, thread_id, user=user)


sync: Final = _Sync()


def _key(thread_id: str, run_id: str) -> str:
    return json.dumps(["ag-ui", thread_id, run_id])


def _thread_key(thread_id: str) -> str:
    return json.dumps(["ag-ui", thread_id])


async def _start(
    runs: Runs, body: Any, source: Source, user: User, on_end: Save | None, *, restart: bool
) -> Run:
    if hasattr(body, "model_dump") or isinstance(body, dict | frozendict):
        body = to_chunk(body)
    match body:
        case {"threadId": str(thread_id), "runId": str(run_id), "messages": list()} as given:
            chunks = Chunks(partial(_convert, given), source)
            async with AsyncExitStack() as unused:
                unused.push_async_callback(close_source, to_async(chunks))
                rules = await _build_rules(runs, given, user, restart=restart)
                unused.pop_all()
            return await runs.start(
                _key(thread_id, run_id),
                chunks,
                user=user,
                replace=False,
                merge=_merge,
                request_ids=[run_id],
                on_end=build_on_end(on_end, partial(_build_messages, given["messages"])),
                rules=rules,
            )
    await close_source(to_async(source))
    raise _InvalidBody("send threadId and runId as strings, and messages as an array")


async def _build_rules(runs: Runs, body: Chunk, user: User, *, restart: bool) -> StartRules:
    interrupts = _list_values(body.get("resume"), "interruptId")
    # Some models number their calls, so an interrupt's id can repeat after the next question.
    questions = [
        message for message in _list_dicts(body["messages"]) if message.get("role") == "user"
    ]
    question = _list_values(questions[-1:], "id")
    approvals = [json.dumps(["interrupt", question, interrupt]) for interrupt in interrupts]
    if user is None:
        return StartRules(restart=restart and not interrupts)
    thread = _thread_key(body["threadId"])
    asked_by = None
    if interrupts:
        # LangGraph gives all interrupts of one node the same id.
        latest = await runs.get(thread, user=user)
        if latest is not None and set(interrupts) <= set(await _read_interrupts(latest)):
            asked_by = latest.id
    return StartRules(thread=thread, approvals=approvals, asked_by=asked_by, restart=restart)


async def _read_interrupts(run: Run) -> list[str]:
    """Return the ids of the interrupts with which a run has finished."""
    if run.status != "finished":
        return []
    outcome = None
    with suppress(RunFailed):
        async for event in run.events():
            outcome = event.data.get("outcome")
    return _list_values(outcome.get("interrupts"), "id") if isinstance(outcome, dict) else []


def _list_dicts(entries: object) -> list[Chunk]:
    if not isinstance(entries, list):
        return []
    return [entry for entry in entries if isinstance(entry, dict)]


def _list_values(entries: object, field: str) -> list[str]:
    return [str(entry[field]) for entry in _list_dicts(entries) if field in entry]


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
        event = to_chunk(item)
        kind = read_type(event)
        if not _EVENT_TYPES.fullmatch(kind):
            warn_of_foreign_chunk("AG-UI", kind)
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
        # The latest event with an id of each subagent, or of None for the main agent, until its
        # message or tool call ends. A chunk event without an id continues it.
        self._open: dict[str | None, Chunk] = {}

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
            target = self._open_call(event)
            if kind == "TOOL_CALL_START":
                target["function"]["arguments"] = ""
            target["function"]["arguments"] += event.get("delta") or ""
        elif kind.startswith(("TEXT_MESSAGE_", "REASONING_MESSAGE_")):
            role = event.get("role") or ("assistant" if kind.startswith("TEXT") else "reasoning")
            target = self._open_message(self._resolve_id(event, "messageId"), role, event)
            target["content"] = (target.get("content") or "") + (event.get("delta") or "")
        else:
            return
        if event.get("metadata"):
            target["metadata"] = target.get("metadata", {}) | event["metadata"]

    def _resolve_id(self, event: Chunk, field: str) -> Any:
        agent = event.get("subagentRunId")
        if not event.get(field):
            # A subagent's chunk may also omit the subagent, if no other can be meant.
            candidates = [self._open.get(agent, {}), *reversed(self._open.values())]
            return [earlier[field] for earlier in candidates if field in earlier][0]  # noqa: RUF015
        self._open.pop(agent, None)
        if not event["type"].endswith("_END"):
            self._open[agent] = event
        return event[field]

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
        call_id = self._resolve_id(event, "toolCallId")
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


class _ReplayRewriter:
    """Rewrites a run's events for a client that may have received some of them before.

    Clients execute tools on ``TOOL_CALL_*`` events, so an ended run's calls and results arrive in
    one snapshot at its end. A snapshot does not reorder the messages that a client has. An empty
    text message therefore holds the place of each message that the withheld events would create.
    """

    def __init__(self, run: Run) -> None:
        self._ended = run.status != "running"
        self._thread = _Thread([])  # What the client should have by now.
        self._outdated = False  # Tool calls were withheld, so the client needs a snapshot.
        self._placeholders: list[Chunk] = []  # Sent before the next event, unless it is the last.
        self._reasoning = False  # The client's earlier reasoning has been removed.

    def rewrite(self, event: Chunk) -> Iterator[Chunk]:
        kind = str(event.get("type"))
        if self._ended and kind.startswith("TOOL_CALL_"):
            self._withhold(event)
            return
        if self._outdated and kind in ("RUN_FINISHED", "RUN_ERROR"):
            self._outdated = False
            yield self._snapshot()
        else:
            yield from self._placeholders
        self._placeholders.clear()
        if kind == "MESSAGES_SNAPSHOT":
            self._outdated = False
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

    def _withhold(self, event: Chunk) -> None:
        self._outdated = True
        messages = self._thread.messages
        count = len(messages)
        self._thread.apply(event)
        if len(messages) > count:
            # A result has its own id. A call's new message is the last.
            message_id = event.get("messageId") or messages[-1]["id"]
            ids = {"messageId": message_id} | pick(event, "subagentRunId")
            self._placeholders.append({"type": "TEXT_MESSAGE_START", "role": "assistant"} | ids)
            self._placeholders.append({"type": "TEXT_MESSAGE_END"} | ids)

    def _snapshot(self, *more: Chunk) -> Chunk:
        return {"type": "MESSAGES_SNAPSHOT", "messages": [*self._thread.messages, *more]}


class _ThreadEncoder:
    """Encodes a thread's runs, one after the other, for one client."""

    def __init__(self) -> None:
        self._in_run = False  # The client has a RUN_STARTED without its end.

    async def encode(self, later: AsyncGenerator[Run]) -> AsyncGenerator[bytes]:
        async with aclosing(later):
            async for run in later:
                replay = _ReplayRewriter(run)
                try:
                    async with aclosing(run.events()) as events:
                        async for event in events:
                            # A copy, because the replay modifies it.
                            chunk = to_chunk(event.data)
                            self._in_run = chunk["type"] != "RUN_FINISHED"
                            yield b"".join(map(encode_chunk, replay.rewrite(chunk)))
                except RunFailed as failure:
                    if failure.code == INTERRUPTED:
                        return
                    if self._in_run:  # Clients reject an error after the end of a run.
                        self._in_run = False
                        yield b"".join(map(encode_chunk, replay.rewrite(_build_error(failure))))

    def encode_closing(self) -> bytes:
        return _encode_end(interruption()) if self._in_run else b""
