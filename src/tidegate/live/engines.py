"""Finds out which database an application's SQLAlchemy engine connects to, and how."""

from __future__ import annotations

import inspect
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote

import sqlalchemy as sa

from tidegate.backends.sql import DIALECTS

MEMORY: Final = ":memory:"
"""The database name that `describe_engine` gives every in-memory SQLite database."""

_URL_PARTS: Final = {
    **dict.fromkeys(("database", "dbname", "db"), "database"),
    **dict.fromkeys(("password", "passwd"), "password"),
    "user": "username",
}
_OPTIONS: Final = ("host", "port", "unix_socket", "options", "passfile", "target_session_attrs")


def describe_engine(engine: sa.Engine) -> sa.URL:
    """Return a URL without a driver that includes the relevant ``connect_args``. Does no I/O."""
    url = engine.url.set(drivername=DIALECTS.get(engine.dialect.name, engine.dialect.name))
    arguments = _read_connect_args(engine)
    if url.drivername == "sqlite":
        name = url.database or MEMORY
        if "uri" in url.query:
            name = unquote(name.removeprefix("file:"))
        in_memory = name == MEMORY or url.query.get("mode") == "memory"
        return sa.URL.create("sqlite", database=MEMORY if in_memory else str(Path(name).resolve()))
    query: dict[str, Any] = {}
    for name, value in arguments.items():
        if name in _URL_PARTS and isinstance(value, str):
            url = url.set(**{_URL_PARTS[name]: value})  # type: ignore[arg-type]
        elif name == "server_settings":
            query |= value
        elif name == "ssl" and isinstance(value, Mapping):  # MySQL
            query |= {f"ssl_{key}": item for key, item in value.items()}
        elif name == "ssl" and (value is True or isinstance(value, ssl.SSLContext)):
            verifies = value is True or value.verify_mode != ssl.CERT_NONE
            query["sslmode"] = "verify-full" if verifies else "require"
            if verifies and url.drivername == "postgresql":
                query["sslrootcert"] = "system"
        elif name in _OPTIONS or name.startswith("ssl"):
            query[name] = ",".join(map(str, value)) if isinstance(value, list | tuple) else value
    return url.update_query_dict({name: str(value) for name, value in query.items()})


def _read_connect_args(engine: sa.Engine) -> dict[str, Any]:
    # SQLAlchemy keeps them only in the closure that opens connections.
    creator = getattr(engine.pool, "_creator", None)
    if not inspect.isfunction(creator):
        return {}
    arguments = inspect.getclosurevars(creator).nonlocals.get("cparams", {})
    from_url = engine.dialect.create_connect_args(engine.url)[1]
    return {k: v for k, v in arguments.items() if v is not None and v != from_url.get(k)}
