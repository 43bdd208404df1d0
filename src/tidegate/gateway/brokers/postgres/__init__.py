"""The PostgreSQL broker. Its tables and functions are in ``backends/postgres/broker.sql``."""

from tidegate.errors import MissingExtra

try:
    import asyncpg  # noqa: F401
    import sqlalchemy  # noqa: F401
except ImportError as error:
    raise MissingExtra(error.name or "asyncpg", "postgres") from error

from tidegate.gateway.brokers.postgres.broker import PostgresBroker

__all__ = ["PostgresBroker"]
