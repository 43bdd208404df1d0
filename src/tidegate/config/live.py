"""The outbox's settings among the options of `Live`, the Django app and `EventBus.durable`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from tidegate.config.events import OutboxTransportConfig
from tidegate.config.load import load_config

if TYPE_CHECKING:
    from collections.abc import Mapping


OUTBOX_SETTINGS: Final = frozenset(OutboxTransportConfig.__struct_fields__) - {"enabled", "sink"}


def read_outbox_config(options: Mapping[str, Any]) -> OutboxTransportConfig:
    """Parse the outbox's settings, or raise `ConfigError`. Other options are ignored."""
    if not (settings := {name: options[name] for name in OUTBOX_SETTINGS & options.keys()}):
        return OutboxTransportConfig()
    overrides = {"events": {"transports": {"outbox": settings}}}
    return load_config(environ={}, overrides=overrides).events.transports.outbox
