"""Replaces and returns Django's connections around handlers and callbacks."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from tidegate.backends.cleanup.writes import has_uncommitted_writes

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from contextlib import AbstractAsyncContextManager


def call_with_connections[T](call: Callable[[], T]) -> T:
    """Replace this thread's broken connections, call a function, and return the pooled ones."""
    try:
        if "django.db" not in sys.modules:
            return call()
        from tidegate.backends.sql.django import guard_handler  # noqa: PLC0415 - needs Django

        with guard_handler():
            return call()
    finally:
        _return_pooled()  # the call itself may have imported Django


async def await_with_connections[T](function: Callable[..., Awaitable[T]], *arguments: Any) -> T:
    """Replace the broken connections of ``sync_to_async``'s thread, and await a function."""
    if "django.db" in sys.modules:
        async with _guard_async_handler():
            return await function(*arguments)
    try:
        return await function(*arguments)
    except Exception:
        if "django.db" not in sys.modules:
            raise
        # The call itself has imported Django. The guard replaces a connection that it has broken.
        async with _guard_async_handler():
            raise


def _guard_async_handler() -> AbstractAsyncContextManager[None]:
    from tidegate.backends.sql.django import guard_async_handler  # noqa: PLC0415 - needs Django

    return guard_async_handler()


def call_like_a_view[T](call: Callable[[], T]) -> T:
    """Also apply ``CONN_MAX_AGE``, for a thread that lives as long as the event loop."""
    try:
        return call_with_connections(call)
    finally:
        for wrapper in _list_closable():
            if wrapper.autocommit:
                with suppress(Exception):
                    wrapper.close_if_unusable_or_obsolete()


def close_connections() -> None:
    """Close the connections of an exiting thread. Otherwise only the garbage collector would."""
    for wrapper in _list_closable():
        with suppress(Exception):
            wrapper.close()


def roll_back_writes(*, include_memory: bool) -> bool:
    """Roll back the connections that have autocommit off and writes. Return whether any did."""
    writers = [
        wrapper
        for wrapper in _list_closable()
        if not wrapper.autocommit
        if has_uncommitted_writes(wrapper.connection, include_memory=include_memory)
    ]
    for wrapper in writers:
        with suppress(Exception):  # a lost connection must not replace the call's outcome
            wrapper.rollback()
    return bool(writers)


def _return_pooled() -> None:
    for wrapper in _list_closable():
        is_pooled = wrapper.settings_dict["OPTIONS"].get("pool")
        # With autocommit off, a later call may commit the transaction.
        if is_pooled and (wrapper.autocommit or not has_uncommitted_writes(wrapper.connection)):
            with suppress(Exception):  # a lost connection must not replace the call's outcome
                wrapper.close()


def _list_closable() -> list[Any]:
    """Return this thread's open connections, except those inside ``atomic()``."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    if connections is None or not sys.modules["django.conf"].settings.configured:
        return []
    return [
        wrapper
        for wrapper in connections.all(initialized_only=True)
        if wrapper.connection is not None and not wrapper.in_atomic_block
    ]
