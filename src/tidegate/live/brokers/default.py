"""Where events are kept if the application names no broker."""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from tidegate.backends.sql.database import DIALECTS, IN_MEMORY, Database
from tidegate.backends.sql.drivers import parse_url
from tidegate.events.outbox.log import Log

if TYPE_CHECKING:
    from tidegate.gateway.hosting.hosted import HostedGateway


def create_default_gateway(url: str, schema: str | None, **options: Any) -> HostedGateway:
    """Return a gateway with the default broker of a database."""
    # A process that only writes imports no gateway, and one on PostgreSQL no history file.
    from tidegate.gateway.hosting.hosted import HostedGateway  # noqa: PLC0415

    parsed = parse_url(url)
    dialect = DIALECTS.get(parsed.get_backend_name())
    if dialect == "postgresql":
        if schema is not None:
            parsed = parsed.update_query_dict({"schema": schema})
        return HostedGateway(parsed.render_as_string(hide_password=False), **options)
    from tidegate.live.brokers.history_file import HistoryFileGateway, SqliteHistoryFile  # noqa: PLC0415

    if dialect == "mysql" and sys.platform != "win32":
        from tidegate.live.brokers.mysql_history import MySqlHistoryFile  # noqa: PLC0415

        return HistoryFileGateway(partial(MySqlHistoryFile, url), **options)
    if (path := _find_sqlite_file(url)) is not None:
        return HistoryFileGateway(partial(SqliteHistoryFile, Path(path)), **options)
    if dialect == "sqlite":  # in memory, as in a test, so no user outlasts a revocation
        return HostedGateway("memory:", **options)
    return HostedGateway(None, **options)


def choose_log(url: str, *, broker: object, routes: object) -> Log | None:
    """Return the log of a SQLite file, which takes the events if the settings are the defaults."""
    if broker or routes:
        return None
    path = _find_sqlite_file(url)
    return None if path is None else Log.beside(path)


def _find_sqlite_file(url: str) -> str | None:
    if parse_url(url).get_backend_name() != "sqlite":
        return None
    name = Database(url, allow_memory=True).name
    return None if name == IN_MEMORY else name
