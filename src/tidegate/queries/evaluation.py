"""Calls a query's function so that nothing of a request or of an earlier call can reach it."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import sqlalchemy as sa

from tidegate._internal.serialization import dump_json

if TYPE_CHECKING:
    from tidegate.queries.declaration import BoundQuery


class Scopes(NamedTuple):
    """What an ORM needs to set up for an evaluation, and to release after it.

    Attributes:
        in_thread: entered in the evaluation's thread.
        in_loop: entered around an async function.
        to_async: wraps the encoding of that function's result, if it may query the database.
    """

    in_thread: Callable[[], AbstractContextManager[object]]
    in_loop: Callable[[], AbstractAsyncContextManager[object]]
    to_async: Callable[[Callable[[object], bytes]], Callable[[object], Awaitable[bytes]]] | None


class ThreadFailure(Exception):
    """Carries what an evaluation's thread raised, as its ``__cause__``."""


def start_evaluation(query: BoundQuery, scopes: Scopes, seconds: float) -> asyncio.Future[bytes]:
    """Return the future JSON of a result.

    It is a task if the caller can cancel the function. Otherwise a thread runs it, and cancels a
    coroutine that it returns after ``seconds``.
    """
    loop = asyncio.get_running_loop()
    if query.is_async and query.app_context is None:
        return loop.create_task(_run_in_loop(query.call, scopes), context=Context())
    future: Future[bytes] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(_run_in_thread(query, scopes, loop, seconds))
        except BaseException as cause:  # noqa: BLE001 - logged by the task that awaits it
            # An asyncio future cannot hold a StopIteration, and a SystemExit would stop the loop.
            error = ThreadFailure()
            error.__cause__ = cause
            future.set_exception(error)

    # A pool's thread would keep thread-local state, such as a tenant, and delay the process's exit.
    threading.Thread(None, Context().run, "tidegate query", [run], daemon=True).start()
    return asyncio.wrap_future(future)


async def _run_in_loop(call: Callable[[], Awaitable[object]], scopes: Scopes) -> bytes:
    try:
        async with scopes.in_loop():
            result = await call()
            return await scopes.to_async(_encode)(result) if scopes.to_async else _encode(result)
    except SystemExit as error:
        raise RuntimeError("the function tried to exit") from error


def _run_in_thread(
    query: BoundQuery, scopes: Scopes, loop: asyncio.AbstractEventLoop, seconds: float
) -> bytes:
    with scopes.in_thread(), (query.app_context or nullcontext)():
        if not inspect.isawaitable(result := query.call()):
            return _encode(result)
        wait = partial(asyncio.wait_for, result, seconds)
        if query.app_context is not None:  # a loop of its own, as for Flask's async views
            return _encode(asyncio.run(wait()))
        # An async function behind a plain decorator. Its connections belong to the server's loop.
        return asyncio.run_coroutine_threadsafe(_run_in_loop(wait, scopes), loop).result()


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
