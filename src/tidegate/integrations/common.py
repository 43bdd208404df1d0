"""Chunk conversion and responses shared by the LLM adapters."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable
from functools import lru_cache, wraps
from typing import TYPE_CHECKING, Any, Final

import msgspec
from starlette.responses import Response

from tidegate._internal.assigned_values import validate_assigned
from tidegate._internal.chosen_fields import choose_fields, refuse_rows
from tidegate._internal.serialization import to_builtins
from tidegate.channel.event import encode_json
from tidegate.errors import BrokerUnavailable, RunFailed, RunRefused
from tidegate.runs.blocking import build_refusal
from tidegate.runs.claims import ALREADY_ANSWERED
from tidegate.runs.reader import INTERRUPTED
from tidegate.runs.sources import to_async
from tidegate.sessions.run import event_of
from tidegate.stream.detach import EXTENSION
from tidegate.stream.responses import error_response

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from starlette.types import Message, Receive, Scope, Send

    from tidegate.runs import Source
    from tidegate.runs.producer import Merge, OnEnd


DONE: Final = b"data: [DONE]\n\n"

AnyRequest = Any
"""A Starlette or Django request."""

Chunk = dict[str, Any]
Items = AsyncGenerator[Any]
"""What an adapter gives `Runs.start`: mostly ``("message", chunk)`` pairs."""

Save = Callable[[str, Any], Awaitable[object]]
"""An adapter's ``on_end``. It receives the run's status and the assembled answer."""


_log: Final = logging.getLogger("tidegate.runs")

# Fields that hold the application's JSON, in which null is a value.
_PAYLOADS: Final = frozenset({"data", "input", "output", "result", "snapshot", "state", "value"})


class Chunks:
    """Iterates over ``convert(source)``. Closing it also closes a source that was never read."""

    def __init__(self, convert: Callable[[AsyncIterator[Any]], Items], source: Source) -> None:
        self._source = to_async(source)
        self._convert = convert

    def __aiter__(self) -> Items:
        return self._convert(self._source)

    async def aclose(self) -> None:
        """Close the source."""
        await self._source.aclose()


def to_chunk(item: Any) -> Chunk:
    """Copy a dict or pydantic model to a protocol chunk."""
    if isinstance(item, (dict, frozendict)):
        chunk: Chunk = to_builtins(choose_fields(item))
    elif hasattr(item, "model_dump"):
        refuse_rows(item)
        item = validate_assigned(item, narrows=True)
        chunk = item.model_dump(mode="json", by_alias=True)
        _omit_absent(item, chunk)
    else:
        raise TypeError(f"yield a str, dict or pydantic model, not {type(item).__name__}")
    return chunk


def read_type(chunk: Chunk) -> str:
    """Return the type of an AI SDK or AG-UI chunk."""
    kind = chunk.get("type")
    if not isinstance(kind, str):
        raise TypeError(
            f"a chunk with the fields {sorted(chunk)} has no type. Yield the protocol's chunks, or "
            f"a model's text deltas as strings."
        )
    return kind


def warn_of_foreign_chunk(protocol: str, kind: object) -> None:
    """Log once per type that a protocol lacks. A newer client may know it, so it is still sent."""
    _warn_once(protocol, str(kind)[:100])


@lru_cache(maxsize=256)
def _warn_once(protocol: str, kind: str) -> None:
    _log.warning(
        "a source has yielded a chunk of type %r, which is not part of the %s protocol. The client "
        "may reject it, and the saved answer may lack its text. Yield the model's text as strings, "
        "or convert its chunks to the protocol's. Logged once per type.",
        kind,
        protocol,
    )


def _omit_absent(model: Any, dumped: Any) -> None:
    """Remove each null that stands for an absent field, since clients reject it."""
    if isinstance(dumped, list) and isinstance(model, list | tuple):
        for pair in zip(model, dumped, strict=False):
            _omit_absent(*pair)
    elif isinstance(dumped, dict):
        for name, key, nullable in _list_fields(type(model)):  # type: ignore[arg-type]
            if (value := dumped.get(key)) is None:
                if not (nullable and name in model.model_fields_set):
                    dumped.pop(key, None)
            elif isinstance(value, dict | list) and name not in _PAYLOADS:
                _omit_absent(getattr(model, name), value)


@lru_cache(maxsize=512)
def _list_fields(model: type) -> list[tuple[str, str, bool]]:
    return [
        (name, field.serialization_alias or name, field.default is not None or name in _PAYLOADS)
        for name, field in getattr(model, "model_fields", {}).items()
    ]


def pick(chunk: Chunk, *names: str) -> Chunk:
    """Return those of the named fields that a chunk has."""
    return {name: chunk[name] for name in names if name in chunk}


def encode_chunk(chunk: Chunk) -> bytes:
    """Encode a chunk as an unnamed SSE frame."""
    return b"data: %b\n\n" % encode_json(chunk)


def build_failure(message: object, code: object = None) -> RunFailed:
    """Build the failure for a source's error chunk."""
    if not code or code in ("stopped", INTERRUPTED):  # These codes do not mean a failure.
        code = "agent_error"
    return RunFailed(str(code), str(message or "the agent failed"))


def build_merge(fields: dict[str, str]) -> Merge:
    """Build a ``merge`` for chunks that differ only in their timestamp and their type's field."""

    def merge(previous: Any, item: Any) -> tuple[str, Chunk] | None:
        chunk = item[1]
        if (field := fields.get(chunk["type"])) is None or not isinstance(previous, tuple):
            return None
        first = previous[1]
        text = first.get(field)
        more = chunk.get(field)
        if not (text and isinstance(text, str) and isinstance(more, str)):
            return None
        merged = {**chunk, field: text}
        if "timestamp" in first:
            merged["timestamp"] = first["timestamp"]
        if merged != first:
            return None
        merged[field] = text + more
        return "message", merged

    return merge


def build_on_end(save: Save | None, assemble: Callable[[list[Chunk]], Any]) -> OnEnd | None:
    """Build the run's ``on_end``, which passes the assembled chunks to `save`."""
    if save is None:
        return None

    async def on_end(status: str, items: list[Any]) -> None:
        # Decoded from JSON, so that the output is what the client received.
        chunks = msgspec.json.decode(encode_json([event_of(item)[1] for item in items]))
        await save(status, assemble(chunks))

    return on_end


class RewrittenStream(Response):
    """Sends ``rewrite(chunk)`` in place of each chunk of a protocol's stream."""

    def __init__(self, stream: Response, rewrite: Callable[[Chunk], Iterable[Chunk]]) -> None:
        self._stream = stream
        self._rewrite = rewrite
        self.status_code = stream.status_code
        self.raw_headers = stream.raw_headers
        self.background = stream.background

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the response."""
        rest = b""

        async def send_rewritten(message: Message) -> None:
            nonlocal rest
            if message["type"] == "http.response.body" and message.get("body"):
                *frames, rest = (rest + message["body"]).split(b"\n\n")
                body = b"".join(map(self._rewrite_frame, frames))
                message = {**message, "body": body if message.get("more_body") else body + rest}
            await send(message)

        self._stream.background = self.background
        # A detached socket would bypass the ASGI messages.
        extensions = dict(scope.get("extensions") or {})
        extensions.pop(EXTENSION, None)
        await self._stream({**scope, "extensions": extensions}, receive, send_rewritten)

    def _rewrite_frame(self, frame: bytes) -> bytes:
        if not frame.startswith(b"data: {"):
            return frame + b"\n\n"
        chunks = self._rewrite(msgspec.json.decode(frame.removeprefix(b"data: ")))
        return b"".join(map(encode_chunk, chunks))


def handle_unavailable[**P](
    respond: Callable[P, Coroutine[Any, Any, Response]],
) -> Callable[P, Coroutine[Any, Any, Response]]:
    """Convert temporary failures to 503 responses, and an expired repeat of an approval to 409."""

    @wraps(respond)
    async def wrapper(*args: P.args, **kwargs: P.kwargs) -> Response:
        try:
            return await respond(*args, **kwargs)
        except (BrokerUnavailable, RunRefused) as error:
            return build_refusal(error)
        except RunFailed as failure:
            if failure.code != ALREADY_ANSWERED:
                raise
            return error_response(409, failure.code, failure.error)

    return wrapper
