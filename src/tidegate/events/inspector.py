"""Inspects a bus's routes and its transports' streams."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tidegate._internal.health import Health
from tidegate.events.model.declaration import declaration_of
from tidegate.events.model.envelope import check_type

if TYPE_CHECKING:
    from collections.abc import Iterable

    from tidegate.events.publish.router import ResolvedRoute, Router
    from tidegate.events.transports.base import StreamInfo, StreamTransport, Transport


class Inspector:
    """Shows how an event type or declared class is routed. Works before the bus is started.

    Its methods raise `InvalidEventClass` for a class that was not declared, and `InvalidEventType`
    for an invalid type.

    Attributes:
        health: the state of the bus's transports, relay and handlers.
    """

    __slots__ = ("_router", "health")

    def __init__(self, router: Router, health: Health | None = None) -> None:
        self.health = health or Health()
        self._router = router

    @property
    def routes(self) -> list[ResolvedRoute]:
        """The resolved routes in match order, with the default last."""
        return self._router.routes

    def way(self, event_type: str | type) -> ResolvedRoute:
        """Return the resolved route of an event type."""
        return self._router.resolve(_type_of(event_type))

    def has_transactional_route(self, event_type: str | type) -> bool:
        """Whether events of a type can be published in a transaction."""
        return bool(self.way(event_type).transactional)

    def has_subscribable_transport(self, event_type: str | type) -> bool:
        """Whether events of a type can be subscribed to."""
        return self.way(event_type).subscribe is not None

    def explain(self, event_type: str | type) -> str:
        """Describe the routing of an event type in a few lines."""
        event_type = _type_of(event_type)
        route = self._router.resolve(event_type)
        named = ", ".join(route.transports)
        lines = [f"{event_type}: the route of {route.rule!a} matches first, and names {named}"]
        if route.rule == "default_transport":
            lines = [f"{event_type}: no route matches, and default_transport is {named}"]
        if route.relay is not None:
            lines.append(
                f"a publish goes to {route.relay}, which relays to {', '.join(route.relayed)}"
            )
        else:
            lines.append(f"a publish goes to {', '.join(route.publish)}")
        if route.transactional:
            lines.append(f"in a transaction it goes to {', '.join(route.transactional)}")
        else:
            lines.append("it cannot be published in a transaction")
        if route.subscribe is not None:
            lines.append(f"subscribers are attached to {route.subscribe}")
        else:
            lines.append("it cannot be subscribed to")
        return "\n".join(lines)


def _type_of(event_type: str | type) -> str:
    if isinstance(event_type, type):
        return declaration_of(event_type).type
    check_type(event_type)
    return event_type


class StreamInspector:
    """Reports stream lengths, consumer groups and lag for transports with ``streams()``."""

    __slots__ = ("_keepers",)

    def __init__(self, transports: Iterable[Transport]) -> None:
        self._keepers: list[StreamTransport] = [
            transport  # type: ignore[misc]
            for transport in transports
            if callable(getattr(transport, "streams", None))
        ]

    @property
    def enabled(self) -> bool:
        """Whether a transport keeps streams."""
        return bool(self._keepers)

    async def streams(self) -> list[StreamInfo]:
        """List all streams with their consumer groups.

        Raises:
            Exception: a transport could not be queried. A failure that affects one stream is
                returned in its ``error`` instead.
        """
        return [info for keeper in self._keepers for info in await keeper.streams()]
