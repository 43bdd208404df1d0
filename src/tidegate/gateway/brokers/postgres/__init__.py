"""The PostgreSQL broker. Its tables and functions are in ``backends/postgres/broker.sql``."""

from tidegate._internal.extras import needs_extra

with needs_extra("postgres"):
    import asyncpg  # noqa: F401
    import sqlalchemy  # noqa: F401

from tidegate.gateway.brokers.postgres.broker import PostgresBroker

__all__ = ["PostgresBroker"]
