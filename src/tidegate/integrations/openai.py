"""Streams a run as OpenAI Chat Completions chunks."""

from __future__ import annotations

import secrets
import time
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from tidegate.integrations.common import (
    DONE,
    Chunks,
    build_failure,
    build_on_end,
    encode_chunk,
    handle_unavailable,
    to_chunk,
    warn_of_foreign_chunk,
)
from tidegate.runs import RunProtocol, blocking
from tidegate.runs.claims import StartRules
from tidegate.stream.responses import error_response

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from starlette.responses import Response

    from tidegate.errors import RunFailed
    from tidegate.integrations.common import AnyRequest, Chunk, Items, Save
    from tidegate.runs import Run, Runs, Source, User

__all__ = ["PROTOCOL", "resume", "start", "stream", "sync"]

_TEXT_FIELDS: Final = frozenset({"content", "reasoning", "reasoning_content", "refusal"})
# These strings are repeated in deltas. Any other string is a fragment.
_WHOLE_FIELDS: Final = frozenset({"finish_reason", "format", "id", "role", "type"})


def _encode_end(failure: RunFailed | None) -> bytes:
    if failure is None:
        return DONE
    error = {"message": failure.error, "type": "server_error", "code": failure.code}
    return encode_chunk({"error": error})


PROTOCOL: Final = RunProtocol(_encode_end)


async def start(
    runs: Runs,
    source: Source,
    *,
    user: User,
    model: str,
    key: str | None = None,
    on_end: Save | None = None,
) -> Run:
    """Start a completion without a request. A known key returns its run and leaves `source` unused.

    If that run failed with ``producer_lost`` or ``shutdown``, the completion starts again, as when
    a task queue repeats a task. If its status is still ``running``, this call first waits up to
    ``producer_timeout`` for its heartbeat.

    Args:
        runs: where the completion is stored.
        source: yields text deltas as strings, or complete chunks.
        user: the authenticated owner.
        model: the name in chunks that have none.
        key: the run's key. The completion's id by default.
        on_end: awaited once with the run's status and the ``ChatCompletion`` as a dict.
    """
    rules = StartRules(restart=bool(key))
    return await _start(runs, source, user=user, model=model, key=key, on_end=on_end, rules=rules)


async def _start(
    runs: Runs,
    source: Source,
    *,
    user: User,
    model: str,
    key: str | None,
    on_end: Save | None,
    rules: StartRules,
) -> Run:
    completion_id = f"chatcmpl-{secrets.token_hex(12)}"
    base = {
        "id": completion_id,
        "object": "chat.completion.chunk",
        "created": int(time.time()),
        "model": model,
    }
    return await runs.start(
        key or completion_id,
        Chunks(partial(_convert, base), source),
        user=user,
        replace=False,
        merge=_merge,
        rules=rules,
        on_end=build_on_end(on_end, partial(_build_completion, base)),
    )


@handle_unavailable
async def stream(
    runs: Runs,
    request: AnyRequest,
    source: Source,
    *,
    user: User,
    model: str,
    key: str | None = None,
    on_end: Save | None = None,
    **options: Any,
) -> Response:
    """Answer a streaming ``POST /v1/chat/completions``: `start` a completion and stream it.

    `key` defaults to the ``Idempotency-Key`` header. `options` go to `EventStream`.
    """
    key = key or request.headers.get("idempotency-key")
    run = await _start(
        runs, source, user=user, model=model, key=key, on_end=on_end, rules=StartRules()
    )
    return run.stream(request, protocol=PROTOCOL, **options)


@handle_unavailable
async def resume(
    runs: Runs, request: AnyRequest, key: str, *, user: User, **options: Any
) -> Response:
    """Replay a completion from its start, or return 404."""
    if (run := await runs.get(key, user=user)) is None:
        return error_response(404, "unknown_run", "the run has not started, or has expired")
    return run.stream(request, protocol=PROTOCOL, **options)


class _Sync:
    """The same functions for a synchronous view, with Flask's or Django's request and response."""

    resume = staticmethod(blocking.make_responder(resume))
    """Takes the arguments of the async `resume`."""

    @staticmethod
    def start(
        runs: Runs,
        source: Source,
        *,
        user: User,
        model: str,
        key: str | None = None,
        on_end: blocking.SyncOnEnd | None = None,
    ) -> Run:
        return blocking.call(start, runs, source, user=user, model=model, key=key, on_end=on_end)

    @staticmethod
    def stream(
        runs: Runs,
        request: AnyRequest,
        source: Source,
        *,
        user: User,
        model: str,
        on_end: blocking.SyncOnEnd | None = None,
        **options: Any,
    ) -> Any:
        options |= {"user": user, "model": model, "on_end": on_end}
        return blocking.respond(stream, runs, request, source, **options)


sync: Final = _Sync()


async def _convert(base: Chunk, source: AsyncIterator[Any]) -> Items:
    role = {"role": "assistant"}
    finished = False
    async for item in source:
        if isinstance(item, str):
            choice = {"index": 0, "delta": {**role, "content": item}, "finish_reason": None}
            yield "message", {**base, "choices": [choice]}
            role = {}
        elif item is not None:
            chunk = to_chunk(item)
            error = chunk.get("error")
            if isinstance(error, dict):
                raise build_failure(error.get("message"), error.get("code"))
            if error:
                raise build_failure(error)
            if "choices" not in chunk:
                kind = chunk.get("type") or chunk.get("object") or type(item).__name__
                warn_of_foreign_chunk("Chat Completions", kind)
            for choice in chunk.get("choices") or ():
                finished |= bool(choice.get("finish_reason"))
                if (choice.get("delta") or {}).get("role"):
                    role = {}
            yield "message", base | chunk | {"id": base["id"]}
    if not finished:
        yield "message", base | {"choices": [{"index": 0, "delta": role, "finish_reason": "stop"}]}


def _merge(previous: tuple[str, Chunk], item: tuple[str, Chunk]) -> tuple[str, Chunk] | None:
    first = previous[1]
    second = item[1]
    try:
        (choice,) = first["choices"]
        (next_choice,) = second["choices"]
        delta = _merge_deltas(choice["delta"], next_choice["delta"])
    except AttributeError, KeyError, TypeError, ValueError:
        return None
    if delta is None or choice.get("logprobs"):
        return None
    if {**next_choice, "delta": choice["delta"]} != choice:  # more than the delta differs
        return None
    merged = {**second, "choices": first["choices"]}
    # These can differ in every chunk. The second is random padding.
    for name in "created", "obfuscation":
        if name in first:
            merged[name] = first[name]
    if merged != first:
        return None
    merged["choices"] = [{**choice, "delta": delta}]
    return "message", merged


def _merge_deltas(first: Chunk, second: Chunk) -> Chunk | None:
    if first.keys() != second.keys():
        return None
    merged = dict(first)
    started = False
    for name, more in second.items():
        value = first[name]
        if name in _TEXT_FIELDS and isinstance(more, str):
            if bool(value) != bool(more):
                return None
            merged[name] = value + more
        elif name == "tool_calls" and more:
            (call,) = value
            (next_call,) = more
            if not _continue_same_call(call, next_call):
                return None
            arguments = call["function"]["arguments"] + next_call["function"]["arguments"]
            merged[name] = [{**call, "function": {"arguments": arguments}}]
        elif more != value or (more and name != "role"):
            return None
        started = started or (name != "role" and bool(value))
    return merged if started else None


def _continue_same_call(first: Chunk, second: Chunk) -> bool:
    """Return whether both deltas only add arguments to the same tool call."""
    if not (first.keys() == second.keys() == {"index", "function"}):
        return False
    if first["index"] != second["index"]:
        return False
    return bool(first["function"].keys() == second["function"].keys() == {"arguments"})


def _build_completion(base: Chunk, chunks: list[Chunk]) -> Chunk:
    completion = dict(base)
    choices: list[Chunk] = []
    for chunk in chunks:
        completion |= {name: value for name, value in chunk.items() if value}
        _accumulate(choices, [{"index": 0} | choice for choice in chunk.get("choices") or ()])
    for choice in choices:
        message: Chunk = {"role": "assistant", "content": None, **(choice.pop("delta", None) or {})}
        for call in message.get("tool_calls") or ():
            call.pop("index", None)
        choice.update(message=message, finish_reason=choice.get("finish_reason"))
    completion.pop("obfuscation", None)
    return completion | {"object": "chat.completion", "choices": choices}


def _accumulate(total: Any, delta: Any) -> Any:
    if isinstance(total, dict) and isinstance(delta, dict):
        for name, value in delta.items():
            if value is not None:
                whole = name in _WHOLE_FIELDS and value
                total[name] = value if whole else _accumulate(total.get(name), value)
        return total
    if isinstance(delta, list):
        total = total if isinstance(total, list) else []
        for entry in delta:
            index = entry.get("index") if isinstance(entry, dict) else None
            if same := [item for item in total if index is not None and item.get("index") == index]:
                _accumulate(same[0], entry)
            else:
                total.append(entry)
        return total
    return total + delta if isinstance(total, str) and isinstance(delta, str) else delta
