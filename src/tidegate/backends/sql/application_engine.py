"""Gives Tidegate's connections the settings of an engine that a URL cannot express, or refuses.

On PostgreSQL, those are an `ssl.SSLContext`, a password function, and a search path that an event
listener sets.
The URL refers to the engine with the option `ENGINE_OPTION`, which has no effect in other programs.
"""

from __future__ import annotations

import asyncio
import inspect
import secrets
import ssl
from functools import cache
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

import sqlalchemy as sa
from sqlalchemy.util import greenlet_spawn

from tidegate._internal.private_names import warn_about_private_name
from tidegate.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

ENGINE_OPTION: Final = "application_engine"

_SEARCH_PATH: Final = (
    "SELECT current_setting('search_path') WHERE to_regclass('tidegate_outbox') IS NOT NULL"
)
_keys: Final[WeakKeyDictionary[sa.Engine, str]] = WeakKeyDictionary()


def register_engine(engine: sa.Engine) -> str:
    """Return the value of `ENGINE_OPTION` that refers to an engine while it exists."""
    return _keys.setdefault(engine, secrets.token_hex(4))


def find_checked_engine(key: str | None) -> sa.Engine | None:
    """Return the engine that `register_engine` gave this key. Call it before each connection.

    Raises:
        ConfigError: see `refuse_hidden_settings`.
    """
    # `keyrefs` copies, so another thread may register meanwhile.
    engines = [reference() for reference in _keys.keyrefs()] if key else []
    for engine in engines:
        if engine is not None and _keys[engine] == key:
            refuse_hidden_settings(engine)
            return engine
    return None


def refuse_hidden_settings(engine: sa.Engine) -> None:
    """Raise `ConfigError` if the engine's TLS settings are unknown. Tidegate's could be weaker."""
    if engine.dialect.name == "sqlite":
        return
    if read_connect_args(engine) is None:
        cause = (
            f"The engine has a creator= or a pool=, or SQLAlchemy {sa.__version__} no longer keeps "
            "connect_args in pool._creator."
        )
    elif has_connect_listener(engine):
        cause = "The engine has a do_connect listener, whose changes those connections do not get."
    else:
        return
    raise ConfigError(
        f"Tidegate cannot see the TLS settings of the engine {engine.url}, so its own connections "
        f"might not be encrypted. {cause} Pass a complete URL as Live(engine, url=...), with the "
        "TLS options, any search path and a fixed password. Expiring passwords, such as RDS IAM "
        "tokens, are not supported."
    )


def read_connect_args(engine: sa.Engine) -> dict[str, Any] | None:
    """Return an engine's ``connect_args``, or ``None`` if they cannot be found."""
    if (arguments := _read_closure(engine).get("cparams")) is None:
        return None
    from_url = engine.dialect.create_connect_args(engine.url)[1]
    return {k: v for k, v in arguments.items() if v is not None and v != from_url.get(k)}


def has_connect_listener(engine: sa.Engine) -> bool:
    """Return whether the application has given the engine a ``do_connect`` listener."""
    modules = [
        getattr(listener, "__module__", "") for listener in engine.dialect.dispatch.do_connect
    ]
    return any(not module.startswith("tidegate.") for module in modules)


def read_positional_args(engine: sa.Engine) -> Sequence[Any]:
    """Return the positional arguments with which an engine calls its driver."""
    if (arguments := _find_positional_args(engine)) is not None:
        return arguments
    _warn_if_arguments_are_hidden()
    return engine.dialect.create_connect_args(engine.url)[0]


def _find_positional_args(engine: sa.Engine) -> list[Any] | None:
    arguments = _read_closure(engine).get("cargs_tup")
    return None if arguments is None else list(arguments)


@cache
def _warn_if_arguments_are_hidden() -> None:
    """Ask a plain engine, because an engine with ``creator=`` never has such arguments."""
    if _find_positional_args(sa.create_engine("sqlite://")) is None:
        effect = "a relative SQLite path is resolved in the directory that is current now"
        warn_about_private_name("SQLAlchemy", "cargs_tup in pool._creator", effect)


def _read_closure(engine: sa.Engine) -> Mapping[str, Any]:
    """SQLAlchemy keeps the driver's arguments only in the closure that opens connections."""
    creator = getattr(engine.pool, "_creator", None)
    return inspect.getclosurevars(creator).nonlocals if inspect.isfunction(creator) else {}


def read_asyncpg_objects(engine: sa.Engine) -> dict[str, Any]:
    """Return the engine's TLS context and password function as arguments for asyncpg."""
    arguments = read_connect_args(engine) or {}
    objects: dict[str, Any] = {}
    context = arguments.get("ssl", arguments.get("ssl_context"))
    if isinstance(context, ssl.SSLContext):
        objects["ssl"] = context
    password = arguments.get("password")
    if callable(password):
        objects["password"] = password
    return objects


async def read_search_path(engine: sa.Engine) -> str:
    """Return the search path of the engine's new connections, if it leads to Tidegate's tables."""

    def read() -> str:
        # A pool with the same listeners. The engine's may be exhausted, or in another event loop.
        pool = engine.pool.recreate()
        try:
            with sa.Connection(engine, pool.connect()) as connection:
                return str(connection.exec_driver_sql(_SEARCH_PATH).scalar() or "")
        finally:
            pool.dispose()

    return await (greenlet_spawn(read) if engine.dialect.is_async else asyncio.to_thread(read))
