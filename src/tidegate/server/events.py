"""The event bus inside ``tidegate serve``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tidegate.config import Config

if TYPE_CHECKING:
    from tidegate.events import EventBus
    from tidegate.gateway import Gateway
    from tidegate.metrics import Readings
    from tidegate.server.settings import ServerSettings

__all__ = ["build_bus"]


def build_bus(settings: ServerSettings, gateway: Gateway) -> tuple[EventBus | None, list[Readings]]:
    """Return the bus that the configuration asks for, if any, and its metrics."""
    outbox, live = settings.events.transports.outbox, settings.events.transports.live
    if not (outbox.enabled and outbox.relay):
        return None, []
    from tidegate.events import EventBus, transports  # noqa: PLC0415 - most servers have no bus
    from tidegate.events.standalone import check_standalone_relay  # noqa: PLC0415

    relay = transports.OutboxTransport.from_config(settings.events)
    local = [transports.LiveTransport(gateway)] if live.enabled and live.url is None else []
    config = Config(events=settings.events, namespaces=settings.namespaces)
    bus = EventBus.from_config(config, transports=[relay, *local])
    check_standalone_relay(bus)
    return bus, [relay.readings]
