"""Where events are kept if the application names no broker."""

from __future__ import annotations

from pathlib import Path

from tidegate.backends.sql.database import DIALECTS, IN_MEMORY, Database
from tidegate.backends.sql.drivers import parse_url
from tidegate.events.outbox.log import Log


def choose_broker(url: str, schema: str | None) -> str | Path:
    """Return a broker's URL, or the SQLite database beside which the history is kept."""
    parsed = parse_url(url)
    if parsed.get_backend_name() == "sqlite":
        name = Database(url, allow_memory=True).name
        return "memory:" if name == IN_MEMORY else Path(name)
    if DIALECTS.get(parsed.get_backend_name()) != "postgresql":
        return "memory:"
    if schema is not None:
        parsed = parsed.update_query_dict({"schema": schema})
    return parsed.render_as_string(hide_password=False)


def choose_log(url: str, *, broker: object, routes: object) -> Log | None:
    """Return the log of a SQLite file, which takes the events if the settings are the defaults."""
    if broker or routes or not isinstance(database := choose_broker(url, None), Path):
        return None
    return Log.beside(str(database))
