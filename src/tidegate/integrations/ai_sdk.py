"""Resumable chat routes for the Vercel AI SDK (UI message stream, version 1)."""

from __future__ import annotations

import asyncio
import json
import secrets
from collections import Counter
from contextlib import aclosing, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from starlette.requests import Request
from starlette.responses import Response

from tidegate.errors import BrokerUnavailable, RunFailed
from tidegate.integrations.common import (
    DONE,
    Chunks,
    RewrittenStream,
    build_failure,
    build_merge,
    build_on_end,
    encode_chunk,
    handle_unavailable,
    read_type,
    to_chunk,
    warn_of_foreign_chunk,
)
from tidegate.integrations.ui_messages import build_message, is_chunk_type, split_message
from tidegate.runs import RunProtocol, blocking
from tidegate.runs.claims import StartRules
from tidegate.runs.follow_stream import FollowProtocol
from tidegate.runs.reader import INTERRUPTED
from tidegate.stream.dependencies import release_dependencies
from tidegate.stream.disconnects import has_disconnected
from tidegate.stream.responses import error_response

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Iterator, Mapping

    from tidegate.integrations.common import AnyRequest, Chunk, Items, Save
    from tidegate.runs import Run, Runs, Source, User

__all__ = [
    "PROTOCOL",
    "choose_protocol",
    "follow",
    "resume",
    "start",
    "stop",
    "stream",
    "stream_queued",
    "sync",
]

_BODY_SECONDS: Final = 10.0
_POLL_SECONDS: Final = 0.1
_HEADERS: Final = {"x-vercel-ai-ui-message-stream": "v1"}
# Without it, sendAutomaticallyWhen restarts a stopped answer that has a tool result or approval.
# It is not sent after other answers, because clients before version 7 reject it.
_INTERRUPTED: Final = {"type": "finish", "finishReason": "interrupted"}

_merge: Final = build_merge(
    {"text-delta": "delta", "reasoning-delta": "delta", "tool-input-delta": "inputTextDelta"}
)


def _encode_end(failure: RunFailed | None, before_abort: bytes = b"") -> bytes:
    if failure is None:
        return DONE
    if failure.code == "stopped":
        return before_abort + encode_chunk({"type": "abort"}) + DONE
    return encode_chunk({"type": "error", "errorText": failure.error})


PROTOCOL: Final = RunProtocol(_encode_end, _HEADERS)
_CONTINUATION: Final = RunProtocol(
    partial(_encode_end, before_abort=encode_chunk(_INTERRUPTED)), _HEADERS
)


async def start(
    runs: Runs,
    chat_id: str,
    source: Source,
    *,
    user: User,
    body: Any = None,
    message_id: str | None = None,
    on_end: Save | None = None,
    request_ids: Iterable[str] = (),
) -> Run:
    """Start an answer without a request, stopping the chat's previous one if it is still running.

    If an earlier answer already carries out a tool approval in `body`, return that answer's run
    and leave `source` unused.

    Args:
        runs: where the answer is stored.
        chat_id: the run's key.
        source: yields text deltas as strings, or UI message chunks.
        user: the authenticated owner.
        body: what ``useChat`` posted. After a tool result or approval, the answer continues the
            assistant message in it, and keeps that message's id.
        message_id: the id of a new answer. Random by default. An id in the source's own ``start``
            chunk is ignored.
        on_end: awaited once with the run's status and the whole ``UIMessage`` as a dict.
        request_ids: more ids that `stop` accepts as its ``message_id``.

    Raises:
        RunFailed: ``already_answered``, if that earlier run has expired.
    """
    earlier = _find_continued(body)
    message_id = earlier["id"] if earlier else message_id or secrets.token_hex(12)
    message: Chunk = {"id": message_id, "role": "assistant", "parts": []}
    # For `resume`. Clients do not receive it.
    meta = {"continues": earlier, "saves": on_end is not None}
    approvals = _list_approvals(earlier)
    return await runs.start(
        chat_id,
        Chunks(partial(_convert, message_id, meta), source),
        user=user,
        metadata=message_id,
        merge=_merge,
        request_ids=[message_id, *_list_question(body), *approvals, *request_ids],
        rules=StartRules(approvals=approvals),
        on_end=build_on_end(on_end, lambda chunks: build_message(earlier or message, chunks)),
    )


@handle_unavailable
async def stream(
    runs: Runs,
    request: AnyRequest,
    chat_id: str,
    source: Source,
    *,
    user: User,
    body: Any = None,
    message_id: str | None = None,
    on_end: Save | None = None,
    **options: Any,
) -> Response:
    """Answer ``POST /api/chat``: `start` an answer and stream it.

    `body` defaults to the request's JSON. After the user approves a tool, or a tool in the browser
    returns its result, ``useChat`` posts the unfinished assistant message, which the answer
    continues. The adapter looks for that message in the body's ``messages`` or ``message``. If your
    client posts another format, pass ``body={"messages": [...]}``.

    `options` go to `EventStream`.
    """
    if body is None:
        body = await _read_body(request)
    previous = None
    if await _has_left(request):
        with suppress(BrokerUnavailable):  # The start reports it, and closes the source.
            previous = await runs.get(chat_id, user=user)
    run = await start(
        runs,
        chat_id,
        source,
        user=user,
        body=body,
        message_id=message_id,
        on_end=on_end,
        request_ids=[] if previous is None else [_name_successor(previous)],
    )
    return _respond(run, request, body, options)


@handle_unavailable
async def stream_queued(
    runs: Runs,
    request: AnyRequest,
    chat_id: str,
    *,
    user: User,
    body: Any,
    previous: Run | None,
    wait: float = 30.0,
    **options: Any,
) -> Response:
    """Answer ``POST /api/chat`` with the run that a queued task will `start` for the same `body`.

    `previous` is the chat's run from before the task was queued. The response is a 504 if the task
    does not start within `wait` seconds, and a 499 if the client leaves before that. With
    ``release_dependencies``, they are released before the wait. `options` go to `EventStream`.
    """
    approvals = _list_approvals(_find_continued(body))
    request_ids = approvals or _list_question(body)
    if not request_ids:
        return error_response(400, "invalid_body", "send messages whose last one has an id")
    # A regenerated answer has the same question as the previous one. An approval has one answer.
    outdated_id = None if previous is None or approvals else previous.id
    loop = asyncio.get_running_loop()
    deadline = loop.time() + wait
    while True:
        # Not `Runs.follow`, which ends at a shutdown, although the server waits for this request.
        run = await runs.get(chat_id, user=user)
        if run is not None and run.id != outdated_id and any(map(run.has_request_id, request_ids)):
            if previous is not None and run.id == previous.id:
                return _respond(run, request, body, options)
            return run.stream(request, protocol=choose_protocol(body), **options)
        if loop.time() >= deadline:
            return error_response(
                504, "run_not_started", "the answer is still queued; resume later"
            )
        if await _has_left(request):
            # Not a 504, on which the caller may cancel the task. A page that reloads needs it.
            return error_response(499, "client_left", "the answer is still queued; resume later")
        if runs._release_dependencies and isinstance(request, Request):  # noqa: SLF001
            await release_dependencies(request.scope)
        await asyncio.sleep(_POLL_SECONDS)


async def _has_left(request: AnyRequest) -> bool:
    # Django's requests cannot tell. Django cancels the view instead.
    return isinstance(request, Request) and await has_disconnected(request)


def _respond(run: Run, request: AnyRequest, body: Any, options: dict[str, Any]) -> Response:
    response = run.stream(request, protocol=choose_protocol(body), **options)
    if run.status == "running":
        return response
    # Another tab has received this answer, and has executed its tool calls.
    return RewrittenStream(response, _ReplayRewriter(None, ended=True).rewrite)


@handle_unavailable
async def follow(
    runs: Runs, request: AnyRequest, chat_id: str, *, user: User, **options: Any
) -> Response:
    """Announce the chat's current answer, and then each later one, to an ``EventSource``.

    A message has the ``runId``, ``previousRunId`` and ``messageId`` of an answer. A ``ping`` event
    is sent every 15 s.

    The response ends after the option ``max_age`` (±10%), so that the client is authorized again.
    It defaults to the application's ``max_age``, or else to 300 s. ``None`` means no limit. The
    other `options` go to `EventStream`.
    """
    protocol = FollowProtocol(_announce, ping=b"event: ping\ndata: {}\n\n")
    return await runs.stream_following(request, chat_id, user=user, protocol=protocol, **options)


async def _announce(later: AsyncGenerator[Run]) -> AsyncGenerator[bytes]:
    async with aclosing(later):
        async for run in later:
            ids = {"runId": run.id, "previousRunId": run.previous_id, "messageId": run.metadata}
            yield encode_chunk(ids)


def choose_protocol(body: Any) -> RunProtocol:
    """Return the protocol for the response to what ``useChat`` posted."""
    return _CONTINUATION if _find_continued(body) else PROTOCOL


@handle_unavailable
async def resume(
    runs: Runs,
    request: AnyRequest,
    chat_id: str,
    *,
    user: User,
    replay_finished: bool = False,
    **options: Any,
) -> Response:
    """Answer ``GET /api/chat/{id}/stream``: replay a running, failed or unsaved answer, or 204.

    A replay begins at the answer's start. That of a failed answer ends with an error. An answer is
    unsaved until its ``on_end`` has succeeded. The response is always a 204 if the chat has no
    answer, if the answer has expired, or if it belongs to another user.

    With `replay_finished`, finished and stopped answers are also replayed while retained, unless
    they were saved with a tool call that has no result. The replay of an answer that has ended
    does not call ``onToolCall``.
    """
    run = await runs.get(chat_id, user=user)
    if run is None or not (replay_finished or run.unsaved or run.status in {"running", "failed"}):
        return Response(status_code=204)
    earlier, has_open_call = await _inspect(run)
    if has_open_call:
        # No chunk restores such a call without executing it, so the saved message must stay.
        return Response(status_code=204)
    replay = _ReplayRewriter(earlier, ended=run.status != "running")
    return RewrittenStream(run.stream(request, protocol=PROTOCOL, **options), replay.rewrite)


@handle_unavailable
async def stop(runs: Runs, chat_id: str, *, user: User, message_id: str | None = None) -> Response:
    """Stop the chat's answer, also one that has yet to start, and return 204.

    `message_id` is the id of the answer or of its question. The id of another answer stops nothing.

    In two cases, the id cannot identify an answer that has yet to start. A regenerated or continued
    answer has no new id, and a stop without an id could mean an earlier run of the chat. Such an
    early stop ends the answer only if the client has also closed the answer's request, as
    ``chat.stop()`` does.
    """
    run = await runs.get(chat_id, user=user)
    if run is not None and run.status != "running":
        # The stop is either late for this answer or early for the next. In the second case the
        # client has also closed the next answer's request, which `stream` notices.
        await runs.stop(chat_id, user=user, request_id=_name_successor(run))
    elif run is not None and message_id in (None, run.metadata):
        await run.stop()
        return Response(status_code=204)
    await runs.stop(chat_id, user=user, request_id=message_id)
    return Response(status_code=204)


class _Sync:
    """The same functions for a synchronous view, with Flask's or Django's request and response."""

    resume = staticmethod(blocking.make_responder(resume))
    """Takes the arguments of the async `resume`."""
    stop = staticmethod(blocking.make_responder(stop))
    """Takes the arguments of the async `stop`."""

    @staticmethod
    def start(
        runs: Runs,
        chat_id: str,
        source: Source,
        *,
        user: User,
        body: Any = None,
        message_id: str | None = None,
        on_end: blocking.SyncOnEnd | None = None,
        request_ids: Iterable[str] = (),
    ) -> Run:
        ids = {"message_id": message_id, "request_ids": request_ids}
        return blocking.call(
            start, runs, chat_id, source, user=user, body=body, on_end=on_end, **ids
        )

    @staticmethod
    def stream(
        runs: Runs,
        request: AnyRequest,
        chat_id: str,
        source: Source,
        *,
        user: User,
        on_end: blocking.SyncOnEnd | None = None,
        **options: Any,
    ) -> Any:
        options |= {"user": user, "on_end": on_end}
        return blocking.respond(stream, runs, request, chat_id, source, **options)


sync: Final = _Sync()


def _name_successor(run: Run) -> str:
    return f"after:{run.id}"


async def _read_body(request: AnyRequest) -> Any:
    # The route may have consumed the body, or use another format.
    with suppress(Exception):
        if isinstance(request.body, bytes):  # Django
            return json.loads(request.body)
        async with asyncio.timeout(_BODY_SECONDS):
            return await request.json()
    return None


def _list_messages(body: Any) -> list[Chunk]:
    if hasattr(body, "model_dump"):
        body = to_chunk(body)
    if not isinstance(body, dict | frozendict):
        return []
    # Applications that save the history often post only the last message.
    posted = body.get("messages") or [body.get("message")]
    if not isinstance(posted, list):
        return []
    return [dict(message) for message in posted if isinstance(message, dict | frozendict)]


def _list_question(body: Any) -> list[str]:
    """Return the id of the last posted message, if there is one."""
    return [message["id"] for message in _list_messages(body)[-1:] if "id" in message]


def _list_approvals(message: Chunk | None) -> list[str]:
    """Identify the approvals and denials that a continued message asks to carry out."""
    if message is None:
        return []
    approvals: list[str] = []
    is_new_step = False  # A step has started since the last entry of `approvals`.
    # Some models number their calls, so an id can repeat in another message or a later step.
    uses: Counter[str] = Counter()
    for part in message["parts"]:
        if part["type"] == "step-start":
            is_new_step = True
        if not isinstance(part.get("approval"), dict):
            continue
        approval_id = str(part["approval"].get("id"))
        uses[approval_id] += 1
        if part.get("state") != "approval-responded":
            continue
        if is_new_step:
            approvals.clear()  # The agent has moved past those, without reporting a result.
            is_new_step = False
        approvals.append(json.dumps(["approval", message["id"], approval_id, uses[approval_id]]))
    return approvals


def _find_continued(body: Any) -> Chunk | None:
    """Return a copy of the assistant message to which the client will append the answer."""
    if hasattr(body, "model_dump"):
        body = to_chunk(body)
    if not isinstance(body, dict | frozendict) or body.get("trigger") == "regenerate-message":
        return None
    messages = _list_messages(body)
    named = [
        message
        for message in messages
        if "id" in message and message["id"] == body.get("messageId")
    ]
    match (named or messages)[-1:]:
        case [{"role": "assistant", "id": str()} as message]:
            parts = message["parts"] if isinstance(message.get("parts"), list) else []
            valid = [
                part
                for part in parts
                if isinstance(part, dict | frozendict) and isinstance(part.get("type"), str)
            ]
            return to_chunk(message | {"parts": valid})
    return None


async def _inspect(run: Run) -> tuple[Chunk | None, bool]:
    """Return the message that a run continues, and whether it was saved with an open tool call."""
    meta: Mapping[str, Any] = {}
    awaiting: dict[str, bool] = {}
    try:
        async with aclosing(run.events()) as events:
            async for event in events:
                meta = meta or event.meta
                if not meta.get("saves") or run.unsaved or run.status in {"running", "failed"}:
                    break
                awaiting[str(event.data.get("toolCallId"))] = _is_executable(event.data)
    except RunFailed as failure:
        if failure.code == INTERRUPTED:
            raise BrokerUnavailable(failure.error) from None
    return meta.get("continues"), any(awaiting.values())


def _is_executable(chunk: Chunk) -> bool:
    return chunk.get("type") == "tool-input-available" and not chunk.get("providerExecuted")


async def _convert(message_id: str, meta: Chunk, source: AsyncIterator[Any]) -> Items:
    yield {"type": "message", "data": {"type": "start", "messageId": message_id}, "meta": meta}
    text_id = None
    finish: Chunk = {"type": "finish"}
    async for item in source:
        if isinstance(item, str):
            if text_id is None:
                text_id = secrets.token_hex(4)
                yield "message", {"type": "text-start", "id": text_id}
            yield "message", {"type": "text-delta", "id": text_id, "delta": item}
            continue
        if item is None:
            continue
        if text_id is not None:
            yield "message", {"type": "text-end", "id": text_id}
            text_id = None
        chunk = to_chunk(item)
        match read_type(chunk):
            case "error":
                raise build_failure(chunk.get("errorText"))
            case "abort":
                raise RunFailed("stopped", str(chunk.get("reason") or "the agent stopped"))
            case "finish":
                finish = chunk
            case "start" if "messageMetadata" in chunk:
                metadata = chunk["messageMetadata"]
                yield "message", {"type": "message-metadata", "messageMetadata": metadata}
            # pydantic-ai's "done" stands for [DONE].
            case kind if kind not in {"start", "done"}:
                if not is_chunk_type(kind):
                    warn_of_foreign_chunk("AI SDK", kind)
                yield "message", chunk
    if text_id is not None:
        yield "message", {"type": "text-end", "id": text_id}
    yield "message", finish


class _ReplayRewriter:
    """Rewrites a stream for a resuming client, which clears the message at the start chunk."""

    def __init__(self, earlier: Chunk | None, *, ended: bool) -> None:
        self._earlier = earlier  # The message that the run continues.
        self._ended = ended  # The run's tool calls must not be executed again.
        self._has_tools = False  # A chunk of a tool call has passed.
        self._calls: dict[str, Chunk] = {}  # The original chunks of the disarmed calls, by id.

    def rewrite(self, chunk: Chunk) -> Iterator[Chunk]:
        kind = chunk.get("type")
        if "toolCallId" in chunk:
            self._has_tools = True
        if kind == "abort" and (self._has_tools or self._earlier):
            yield _INTERRUPTED
        yield from self._disarm(chunk) if self._ended else [chunk]
        if kind == "start" and self._earlier:
            for earlier in split_message(self._earlier):
                yield from self._disarm(earlier)

    def _disarm(self, chunk: Chunk) -> Iterator[Chunk]:
        """Yield chunks with the same effect on the message that do not call ``onToolCall``."""
        kind = chunk.get("type")
        call_id = str(chunk.get("toolCallId"))
        if _is_executable(chunk):
            self._calls[call_id] = chunk
            fields = {name: value for name, value in chunk.items() if name != "input"}
            text = json.dumps(chunk.get("input"))
            yield fields | {"type": "tool-input-start"}
            yield {"type": "tool-input-delta", "toolCallId": call_id, "inputTextDelta": text}
            return
        if kind in ("tool-approval-request", "tool-output-denied") and call_id in self._calls:
            # These keep the rawInput of the delta, which servers reject in the next request. The
            # first chunk clears it, and only an approval response can then clear providerExecuted.
            approval = {"approvalId": call_id}
            yield self._calls.pop(call_id) | {"providerExecuted": True}
            yield {"type": "tool-approval-request", "toolCallId": call_id} | approval
            reset = {"type": "tool-approval-response", "approved": False, "providerExecuted": False}
            yield reset | approval
        yield chunk
