"""The bus of a process that has no application code: ``tidegate serve`` and ``tidegate relay``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from tidegate.events.bus import EventBus
from tidegate.events.transports.hooks import find_readings

if TYPE_CHECKING:
    from collections.abc import Callable

    from tidegate.config.events import EventsConfig


def build_admin_bus(config: EventsConfig, *, outbox: bool = True) -> EventBus:
    """Return a bus with only the transports that store events, and no routes or relay."""
    given = config.transports
    transports = replace(
        given,
        live=replace(given.live, enabled=False),
        outbox=replace(given.outbox, enabled=given.outbox.enabled and outbox, relay=False),
    )
    config = replace(config, transports=transports, routing=(), default_transport="memory")
    return EventBus(config=config)


def collect_readings(bus: EventBus) -> list[Callable[[], Any]]:
    """Return the metrics of the transports. An outbox has them only where its relay runs."""
    return [found for transport in bus.transports.values() if (found := find_readings(transport))]


def mark_standalone(bus: EventBus) -> None:
    """Make the outbox refuse to start if it would complete rows that are meant for handlers."""
    outbox: Any = bus.transports.get("outbox")
    if outbox is not None:
        outbox.standalone = True
