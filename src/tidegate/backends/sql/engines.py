"""Finds out which database an application's SQLAlchemy engine connects to, and how."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from typing import Any, Final

import sqlalchemy as sa

from tidegate.backends.sql import libpq
from tidegate.backends.sql.application_engine import (
    ENGINE_OPTION,
    read_connect_args,
    register_engine,
)
from tidegate.backends.sql.database import DIALECTS
from tidegate.backends.sql.sqlite_application import find_path

_URL_PARTS: Final = {
    **dict.fromkeys(("database", "dbname", "db"), "database"),
    **dict.fromkeys(("password", "passwd"), "password"),
    "user": "username",
}
# Without the application's name, so that Tidegate's connections can be told from its own.
_OPTIONS: Final = {*libpq.FOLLOWED, "unix_socket"} - {"application_name", *_URL_PARTS}


def build_engine_url(engine: sa.Engine) -> str:
    """Return the URL that connects like an engine. Each connection checks for hidden settings."""
    url = describe_engine(engine)
    if url.drivername != "sqlite":
        url = url.update_query_dict({ENGINE_OPTION: register_engine(engine)})
    return url.render_as_string(hide_password=False)


def describe_engine(engine: sa.Engine) -> sa.URL:
    """Return a URL without a driver that includes the relevant ``connect_args``. Does no I/O."""
    url = engine.url.set(drivername=DIALECTS.get(engine.dialect.name, engine.dialect.name))
    if url.drivername == "sqlite":
        return sa.URL.create("sqlite", database=find_path(engine))
    arguments = read_connect_args(engine) or {}
    query: dict[str, Any] = {}
    for name, value in arguments.items():
        if name in _URL_PARTS and isinstance(value, str):
            url = url.set(**{_URL_PARTS[name]: value})  # type: ignore[arg-type]
        else:
            query |= _translate_argument(name, value, url.drivername)
    return url.update_query_dict({name: str(value) for name, value in query.items()})


def _translate_argument(name: str, value: Any, dialect: str) -> Mapping[str, Any]:
    """Return the URL options for one of a driver's arguments; none if Tidegate ignores it."""
    if name == "server_settings":  # asyncpg
        return dict(value)
    if name == "ssl" and isinstance(value, Mapping):  # MySQL
        return {f"ssl_{key}": item for key, item in value.items()}
    if name == "ssl" and (value is True or isinstance(value, ssl.SSLContext)):
        return _describe_tls(value, dialect)
    if name not in _OPTIONS and not name.startswith("ssl"):
        return {}
    if isinstance(value, list | tuple):  # several hosts or ports
        return {name: ",".join(map(str, value))}
    return {name: value}


def _describe_tls(context: ssl.SSLContext | bool, dialect: str) -> dict[str, str]:
    if isinstance(context, ssl.SSLContext) and context.verify_mode == ssl.CERT_NONE:
        return {"sslmode": "require"}
    if dialect == "postgresql":
        return {"sslmode": "verify-full", "sslrootcert": "system"}
    return {"sslmode": "verify-full"}
