"""A durable single-node broker that stores history in a SQLite file."""

from tidegate.gateway.brokers.sqlite.broker import SqliteBroker

__all__ = ["SqliteBroker"]
