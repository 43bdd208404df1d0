"""The bus of a process that has no application code: ``tidegate serve`` and ``tidegate relay``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tidegate.errors import InvalidConfig

if TYPE_CHECKING:
    from tidegate.events.bus import EventBus

__all__ = ["check_standalone_relay"]


def check_standalone_relay(bus: EventBus) -> None:
    """Raise `InvalidConfig` if a route needs handlers in the relay's own process."""
    for route in bus.inspector.routes:
        if "memory" in route.relayed:
            raise InvalidConfig(
                f"The route {route.rule!a} relays to memory, but this process has no handlers, so "
                "its events would be lost. Route them to live or redis_stream, or relay in the "
                "application only: set relay = false in [events.transports.outbox] and pass "
                "relay=True to its EventBus."
            )
