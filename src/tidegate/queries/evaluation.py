"""Calls a query's function so that nothing of a request or of an earlier call can reach it."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
)
from contextvars import Context, ContextVar
from functools import cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_session
from sqlalchemy.orm import Session

from tidegate.serialization import dump_json

if TYPE_CHECKING:
    from tidegate.queries.declaration import BoundQuery


_sessions: Final[ContextVar[set[Session] | None]] = ContextVar("tidegate query", default=None)


class Scopes(NamedTuple):
    """What a framework sets up for an evaluation, and releases after it.

    Attributes:
        in_thread: entered in the evaluation's thread.
        in_loop: entered around an async function. Without it, that gets a thread and a loop of its
            own, as Flask's async views do.
    """

    in_thread: Callable[[], AbstractContextManager[object]]
    in_loop: Callable[[], AbstractAsyncContextManager[object]] | None = None


def start_evaluation(query: BoundQuery, scopes: Scopes) -> asyncio.Future[bytes]:
    """Return the future JSON of a result. It is a task if the function can be cancelled."""
    if query.is_async and scopes.in_loop is not None:
        return asyncio.create_task(_run_in_loop(query, scopes.in_loop()), context=Context())
    future: Future[bytes] = Future()
    future.set_running_or_notify_cancel()
    # A pool's thread would keep thread-local state, such as a tenant, and delay the process's exit.
    arguments = _run_in_thread, query, scopes, future
    threading.Thread(None, Context().run, "tidegate query", arguments, daemon=True).start()
    return asyncio.wrap_future(future)


async def _run_in_loop(query: BoundQuery, scope: AbstractAsyncContextManager[object]) -> bytes:
    async with scope:
        return _encode(await query.call())


def _run_in_thread(query: BoundQuery, scopes: Scopes, future: Future[bytes]) -> None:
    try:
        with scopes.in_thread():
            result = query.call()
            encoded = _encode(asyncio.run(_wait(result)) if inspect.isawaitable(result) else result)
    except BaseException as cause:  # noqa: BLE001 - logged by whoever awaits the future
        # An asyncio future cannot hold a StopIteration, and a SystemExit would stop the loop.
        error = RuntimeError(f"{query.name} raised {type(cause).__name__}")
        error.__cause__ = cause
        future.set_exception(error)
    else:
        future.set_result(encoded)


async def _wait(result: Awaitable[object]) -> object:
    return await result


def _encode(result: object) -> bytes:
    # Only a `msgspec.Raw` can contain line breaks, which would end the frame.
    return dump_json(result, fallback=_convert).translate(None, b"\r\n")


def _convert(value: Any) -> object:
    """Convert what the ORMs return for selected columns. Model instances stay unsupported."""
    if isinstance(value, sa.Row):
        return tuple(value)
    if isinstance(value, Mapping):
        return dict(value)
    classes = {f"{one.__module__}.{one.__name__}" for one in type(value).__mro__}
    if "django.db.models.query.QuerySet" in classes:
        return list(value)
    if "django.utils.functional.Promise" in classes:  # a lazy translation
        return str(value)
    raise TypeError(
        f"A query's result cannot contain a {type(value).__name__}. Return dicts, lists, scalars, "
        "dataclasses or pydantic models with the fields that viewers may see."
    )


@contextmanager
def close_sessions() -> Iterator[set[Session]]:
    """Close the sessions that the block leaves open, because no request removes a scoped one."""
    _listen_to_sessions()
    _sessions.set(used := set[Session]())
    try:
        yield used
    finally:
        for session in list(used):
            if async_session(session) is None:
                session.close()


@asynccontextmanager
async def close_async_sessions() -> AsyncIterator[None]:
    """Like `close_sessions`, in an event loop."""
    with close_sessions() as used:
        try:
            yield
        finally:
            for session in filter(None, [*map(async_session, used)]):
                await session.close()


@cache
def _listen_to_sessions() -> None:
    @sa.event.listens_for(Session, "after_begin")
    def note(session: Session, *_: object) -> None:
        if (used := _sessions.get()) is not None:
            used.add(session)
