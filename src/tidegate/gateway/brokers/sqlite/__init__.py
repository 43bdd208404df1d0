"""Durable brokers that store history in a SQLite file, for one process or for those of one host."""

from tidegate.gateway.brokers.sqlite.broker import SqliteBroker
from tidegate.gateway.brokers.sqlite.schema import Synchronous
from tidegate.gateway.brokers.sqlite.shared import SharedSqliteBroker

__all__ = ["SharedSqliteBroker", "SqliteBroker", "Synchronous"]
