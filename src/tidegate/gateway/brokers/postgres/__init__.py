"""The PostgreSQL broker. Its tables and functions are in ``backends/postgres/broker.sql``."""

from importlib import import_module

from tidegate._internal.extras import needs_extra

with needs_extra("postgres"):
    import_module("asyncpg")
    import_module("sqlalchemy")

from tidegate.gateway.brokers.postgres.broker import PostgresBroker

__all__ = ["PostgresBroker"]
