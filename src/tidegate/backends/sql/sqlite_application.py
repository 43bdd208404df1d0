"""Finds the file and the driver of an application's SQLite connections, for `sqlite_library`."""

from __future__ import annotations

import gc
import re
import sys
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

import sqlalchemy as sa

from tidegate.backends.sql import sqlite_library
from tidegate.backends.sql.application_engine import read_positional_args
from tidegate.backends.sql.sqlite_file import OpenedFile, build_factory
from tidegate.errors import ConfigError

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterator

MEMORY: Final = ":memory:"
"""The path that `find_path` gives every in-memory database."""

_DRIVER_NAME: Final = re.compile(r"pysqlite|(py)?sqlcipher|libsql|sqlean")

_watched: Final[WeakSet[sa.Engine]] = WeakSet()  # the engines that report their connections


def find_path(engine: sa.Engine) -> str:
    """Return the absolute path of a SQLite engine's file, or `MEMORY`."""
    name = _read_name(engine)
    without_options, _, _ = name.partition("?")
    is_memory = without_options.removeprefix("file:") in ("", MEMORY)
    if is_memory or engine.url.query.get("mode") == "memory":
        return MEMORY
    return sqlite_library.resolve_path(name)


def use_engines_driver(engine: sa.Engine, path: str) -> None:
    """Make Tidegate open ``path`` with a SQLite engine's copy of the library.

    Raises:
        ConfigError: Tidegate cannot open the file safely.
    """
    if engine.dialect.driver == "pysqlcipher":
        raise ConfigError(
            f"The database {path} is encrypted with SQLCipher. Tidegate's connections have no key, "
            "and its history file would store events unencrypted. Use plain SQLite on an "
            "encrypted disk, or PostgreSQL or MySQL."
        )
    sqlite_library.check_locking(_read_name(engine))
    sqlite_library.use_module(path, engine.dialect.dbapi)
    if not engine.dialect.is_async:
        _watch_connections(engine, path)
    sqlite_library.find_library(path)  # raises if that connection's driver was refused


def search_application(path: str) -> None:
    """Use the driver of any engine or Django database in this process that leads to ``path``.

    An event bus is given only a URL, and nothing but the garbage collector lists all engines. That
    search is slow, so it runs only if no driver is known, and a second copy of SQLite is loaded or
    named in a ``lazy import``.

    Raises:
        ConfigError: Tidegate cannot open the file safely.
    """
    for name, module in _list_django_databases():
        if sqlite_library.resolve_path(name) == path:
            sqlite_library.check_locking(name)
            sqlite_library.use_module(path, module)
    is_known = sqlite_library.find_library(path) is not sqlite_library.STANDARD
    if is_known or not (sqlite_library.is_second_copy_loaded() or _is_driver_pending()):
        return
    engines = [found for found in gc.get_objects() if type(found) is sa.Engine]
    for engine in engines:
        if engine.dialect.name == "sqlite" and find_path(engine) == path:
            use_engines_driver(engine, path)


@contextmanager
def open_database(path: str) -> Iterator[sqlite3.Connection]:
    """Open an application's file read-only, with explicit transactions. Raises `sqlite3.Error`."""
    search_application(path)
    connect = build_factory(OpenedFile(path))
    try:
        uri = f"{Path(path).as_uri()}?mode=ro"
        with closing(connect(uri, uri=True, isolation_level=None)) as connection:
            yield connection
    except Exception as error:  # noqa: BLE001 - each copy of SQLite has its own exceptions
        raise sqlite_library.translate_error(error) from None


def _is_driver_pending() -> bool:
    """Return whether a ``lazy import`` may yet load another SQLite driver."""
    return any(map(_DRIVER_NAME.match, sys.lazy_modules.copy()))


def _read_name(engine: sa.Engine) -> str:
    """Return what the driver opens. SQLAlchemy has made a path absolute in ``create_engine``."""
    arguments = read_positional_args(engine)
    return str(arguments[0] if arguments else engine.url.database or MEMORY)


def _watch_connections(engine: sa.Engine, path: str) -> None:
    """With ``creator=`` or a ``do_connect`` listener, only a connection shows the real driver."""

    def note_driver(connection: object, *_: object) -> None:
        sqlite_library.use_connection(path, connection)

    if engine not in _watched:
        _watched.add(engine)
        sa.event.listen(engine, "connect", note_driver, insert=True)
        sa.event.listen(engine, "checkout", note_driver)
    if not sqlite_library.is_second_copy_loaded():
        return
    # A connection may be open already.
    pool = engine.pool
    if isinstance(pool, sa.QueuePool) and pool.checkedin():
        pool.connect().close()
    elif isinstance(pool, sa.StaticPool) and "connection" in vars(pool):
        note_driver(pool.connection.dbapi_connection)  # a checkout would end its transaction


def _list_django_databases() -> list[tuple[str, Any]]:
    """Return the ``NAME`` and the DB-API module of each SQLite database, if Django is in use."""
    if "django.conf" not in sys.modules:
        return []
    from django.conf import settings  # noqa: PLC0415 - optional
    from django.core.exceptions import ImproperlyConfigured  # noqa: PLC0415
    from django.db.utils import load_backend  # noqa: PLC0415

    if not settings.configured:
        return []
    found = []
    for database in settings.DATABASES.values():
        with suppress(ImproperlyConfigured, ImportError, KeyError):  # an alias that is never used
            wrapper = load_backend(database["ENGINE"]).DatabaseWrapper
            if wrapper.vendor == "sqlite":
                found.append((str(database["NAME"]), wrapper.Database))
    return found
