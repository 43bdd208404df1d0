"""The configuration: ``tidegate.toml``, the environment and flags, as typed settings."""

from __future__ import annotations

from tidegate.config.events import (
    DatabaseConfig,
    EventsConfig,
    FullPolicy,
    InboxConfig,
    JetStreamTransportConfig,
    LiveTransportConfig,
    MemoryTransportConfig,
    MiddlewareConfig,
    NatsConfig,
    OutboxTransportConfig,
    RedisConfig,
    RedisStreamTransportConfig,
    TransportsConfig,
)
from tidegate.config.load import load_config
from tidegate.config.sections import AccessConfig, Config, GatewayConfig, ServerConfig

__all__ = [
    "AccessConfig",
    "Config",
    "DatabaseConfig",
    "EventsConfig",
    "FullPolicy",
    "GatewayConfig",
    "InboxConfig",
    "JetStreamTransportConfig",
    "LiveTransportConfig",
    "MemoryTransportConfig",
    "MiddlewareConfig",
    "NatsConfig",
    "OutboxTransportConfig",
    "RedisConfig",
    "RedisStreamTransportConfig",
    "ServerConfig",
    "TransportsConfig",
    "load_config",
]
