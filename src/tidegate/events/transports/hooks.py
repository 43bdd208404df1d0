"""Finds the optional hooks of a transport.

A name alone never selects a hook, because a custom transport may use it for something else. New
hooks belong to a capability or to a base class such as `RelayTarget`.
"""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any, Final

from tidegate._internal.annotations import read_signature
from tidegate._internal.health import Monitored, Problems
from tidegate.events.consume.consumer import ConsumerTransport
from tidegate.events.transports.relay_target import RelayTarget

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from tidegate.events.transports.base import BusContext, Frame, Transport


_CONTEXT_NAMES: Final = ("context", "ctx", "bus_context")


def find_bind(transport: Transport) -> Callable[[BusContext], None] | None:
    """Return ``bind`` if its parameter is a `BusContext`, by annotation or else by name."""
    bind: Callable[[BusContext], None] | None = _get(transport, "bind")
    overrides = any(_is_context(vars(cls).get("bind"), 2) for cls in type(transport).__mro__[1:])
    return bind if transport.capabilities.relays or overrides or _is_context(bind, 1) else None


def find_channel_resolver(
    transport: Transport,
) -> Callable[[Frame, Sequence[str]], tuple[str, ...]] | None:
    """Return the method that fills in a route's channel templates."""
    if not isinstance(transport, RelayTarget) or not transport.has_channels:
        return None
    return getattr(transport, "resolve_channels", None)


def find_dead_letters(transport: Transport) -> Any:
    """Return ``dead_letters`` if it implements all of `DeadLetterStore`, and otherwise ``None``."""
    store = _get(transport, "dead_letters")
    methods = "scan", "get", "requeue", "purge"
    return store if all(callable(_get(store, name)) for name in methods) else None


def find_readings(transport: Transport) -> Callable[[], Any] | None:
    """Return the source of a transport's metrics. An outbox has one only where its relay runs."""
    if not _is_monitored(transport) or _get(transport, "runs_relay") is False:
        return None
    readings = _get(transport, "readings")
    return readings if callable(readings) else None


def find_problems(transport: Transport) -> Problems:
    """Return the state of a transport's parts."""
    if isinstance(transport, Monitored):
        return transport.find_problems()
    healthy = _get(transport, "healthy") if _is_monitored(transport) else None
    if isinstance(healthy, bool):
        return {transport.name: None if healthy else "The transport is unavailable."}
    return {}


def _is_monitored(transport: Transport) -> bool:
    return transport.capabilities.relays or isinstance(transport, RelayTarget | ConsumerTransport)


def _get(owner: object, name: str) -> Any:
    try:
        return getattr(owner, name)
    except Exception:  # noqa: BLE001 - an unrelated property may need a connection
        return None


def _match_parameters(function: Any, count: int) -> list[inspect.Parameter]:
    """Return the parameters that take ``count`` arguments; none if a plain call cannot work."""
    try:
        signature = read_signature(function)
        names = signature.bind(*[None] * count).arguments
    except TypeError, ValueError:
        return []
    return [] if inspect.iscoroutinefunction(function) else [signature.parameters[n] for n in names]


def _is_context(function: Any, position: int) -> bool:
    if not (parameters := _match_parameters(function, position)):
        return False
    last = parameters[-1]
    if last.annotation in (last.empty, Any, object, "Any", "object"):
        return last.name.lstrip("_") in _CONTEXT_NAMES
    return "BusContext" in str(last.annotation)
