"""Refuses to stream a `Channel` from one of several workers, which each have their own copy.

A channel loses events only if other requests can find it. One that a request has created for
itself is held only by running code, so the check follows the references to the channel backwards.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import gc
import queue
import threading
from contextvars import Context
from types import AsyncGeneratorType, CoroutineType, FrameType, GeneratorType, ModuleType
from typing import TYPE_CHECKING, Any, Final
from weakref import KeyedRef, WeakSet, getweakrefs

from tidegate._internal.server_processes import refuse_several_workers
from tidegate.channel import lifecycle
from tidegate.channel.subscription import Subscriber
from tidegate.errors import ConfigError

if TYPE_CHECKING:
    from starlette.types import Scope

    from tidegate.channel import Channel

# These hold a channel for a running or waiting call, so no other request finds it through them.
_RUNNING_CODE: Final = (
    FrameType,
    CoroutineType,
    GeneratorType,
    AsyncGeneratorType,
    Context,
    BaseException,
    Subscriber,
    asyncio.AbstractEventLoop,
    asyncio.Future,
    asyncio.Handle,
    asyncio.Queue,
    concurrent.futures.Future,
    queue.Queue,
    queue.SimpleQueue,
    threading.Thread,
)
_MAX_DEPTH: Final = 20
_MAX_HOLDERS: Final = 200

_allowed: Final[WeakSet[Channel]] = WeakSet()
_unstored: Final[WeakSet[Channel]] = WeakSet()  # those that a request has streamed as its own
# The search scans the heap, which is too slow for every request. For an endpoint's id, this is the
# serial number of the first channel that it has created for itself. Its newer ones are trusted,
# unless another request's task has created them.
_first_unstored: Final[dict[int, int]] = {}


def allow_streams(channel: Channel) -> None:
    """Exempt a channel from `check_workers`, whichever route serves it."""
    _allowed.add(channel)


def check_workers(channel: Channel, scope: Scope) -> None:
    """Raise `ConfigError` if several workers would miss its events. Any thread may call this."""
    if channel in _allowed:
        return
    endpoint = id(scope.get("route_handler") or scope.get("endpoint"))  # Litestar, or Starlette
    serial = lifecycle.get_serial(channel)
    is_new = channel not in _unstored and not lifecycle.is_from_other_task(channel)
    if is_new and serial > _first_unstored.get(endpoint, serial):
        _unstored.add(channel)
        return
    try:
        refuse_several_workers(
            "a Channel",
            "Run one worker, or use a Gateway with a shared broker. If each worker feeds its own "
            "clients, pass per_process=True to EventStream, or to Sessions for a session.",
        )
    except ConfigError:
        if _is_stored(channel, scope):
            raise
        _first_unstored.setdefault(endpoint, serial)
        _unstored.add(channel)
    else:
        allow_streams(channel)  # counting the workers is too slow for every stream


def _is_stored(channel: Channel, scope: Scope) -> bool:
    """Return whether a module, the application or its lifespan may lead to the channel."""
    if gc.get_freeze_count():
        return True  # the collector does not report what frozen objects refer to
    seen: dict[int, object] = {id(channel): channel}
    level: tuple[object, ...] = (channel,)  # a call with a list would add a tuple as a holder
    for _ in range(_MAX_DEPTH):
        level = tuple(
            holder
            for holder in _list_holders(level)
            if id(holder) not in seen and holder is not seen and holder is not scope
        )
        if not level:
            return False
        if len(level) > _MAX_HOLDERS or any(_is_shared(holder, level, scope) for holder in level):
            return True
        seen.update((id(holder), holder) for holder in level)
    return True


def _list_holders(objects: tuple[object, ...]) -> list[Any]:
    holders = gc.get_referrers(*objects)
    # A WeakValueDictionary refers to its values only through these.
    holders += [ref for held in objects for ref in getweakrefs(held) if type(ref) is KeyedRef]
    return [
        holder
        for holder in holders
        # `isinstance` would evaluate a lazy proxy.
        if holder is not objects and not issubclass(type(holder), _RUNNING_CODE)
    ]


def _is_shared(holder: Any, level: tuple[Any, ...], scope: Scope) -> bool:
    state = scope.get("state", {})
    if holder is state:
        # A request gets a copy of the lifespan's state, and may add its own values to that copy.
        originals = (other for other in level if type(other) is dict and other is not state)
        return any(original.keys() <= state.keys() for original in originals)
    return holder is scope.get("app") or issubclass(type(holder), ModuleType)
