"""Chunk conversion and error responses shared by the LLM adapters."""

from __future__ import annotations

from functools import wraps
from typing import TYPE_CHECKING, Any, Final, ParamSpec

from tidegate.channel.event import encode_json
from tidegate.errors import BrokerUnavailable, RunRefused
from tidegate.runs.producer import close_source
from tidegate.stream.responses import error_response, retry_after

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine

    from starlette.responses import Response

__all__ = ["DONE", "Chunk", "Chunks", "encode_chunk", "handle_unavailable", "to_chunk"]

DONE: Final = b"data: [DONE]\n\n"

Chunk = dict[str, Any]
P = ParamSpec("P")


class Chunks:
    """Yields `chunks` as unnamed events. Closing it also closes their `source`."""

    def __init__(self, chunks: AsyncGenerator[Chunk, None], source: AsyncIterator[Any]) -> None:
        self._chunks = chunks
        self._source = source

    def __aiter__(self) -> Chunks:
        return self

    async def __anext__(self) -> tuple[str, Chunk]:
        return "message", await anext(self._chunks)

    async def aclose(self) -> None:
        """Close both iterators."""
        await self._chunks.aclose()
        await close_source(self._source)


def to_chunk(item: Any) -> Chunk:
    """Convert a dict or pydantic model to a protocol chunk."""
    if hasattr(item, "model_dump"):
        item = item.model_dump(mode="json", by_alias=True, exclude_none=True)
    if not isinstance(item, dict):
        raise TypeError(f"yield a str, dict or pydantic model, not {type(item).__name__}")
    return item


def encode_chunk(chunk: Chunk) -> bytes:
    """Encode a chunk as an unnamed SSE frame."""
    return b"data: %b\n\n" % encode_json(chunk)


def handle_unavailable(
    respond: Callable[P, Coroutine[Any, Any, Response]],
) -> Callable[P, Coroutine[Any, Any, Response]]:
    """Convert temporary failures to 503 responses."""

    @wraps(respond)
    async def wrapper(*args: P.args, **kwargs: P.kwargs) -> Response:
        try:
            return await respond(*args, **kwargs)
        except RunRefused as error:
            return error_response(503, "run_refused", str(error), retry_after())
        except BrokerUnavailable:
            return error_response(
                503, "broker_unavailable", "the broker is unavailable; retry later", retry_after()
            )

    return wrapper
