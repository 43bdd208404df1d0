"""Chooses the copy of SQLite with which Tidegate opens a database.

Drivers such as pysqlite3, sqlcipher3 and libsql bring their own copy of the library. Two copies in
one process do not see each other's locks. One then deletes the WAL that the other is writing, or
rolls back the other's open transaction. So Tidegate uses the application's copy, or refuses.

``sqlite_application.py`` finds the application's driver.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from functools import cache
from pathlib import Path
from types import MethodDescriptorType, SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import parse_qsl, unquote

from tidegate.backends.sql.sqlite_process import is_journal_pending
from tidegate.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Mapping

_EXCEPTIONS: Final = (
    *("Warning", "Error", "InterfaceError", "DatabaseError", "DataError", "OperationalError"),
    *("IntegrityError", "InternalError", "ProgrammingError", "NotSupportedError"),
)
_JOURNAL_PENDING: Final = (
    "the database has the journal of an unfinished transaction, which Tidegate's reads never roll "
    "back. If its process has crashed, your application's next query recovers the file."
)
_USUAL_VFS: Final = {"unix", "unix-excl", "win32", "win32-longpath", "memdb"}


class Library(NamedTuple):
    """A copy of SQLite with the interface of `sqlite3`."""

    connection_class: type[sqlite3.Connection]
    exceptions: Mapping[str, type[Exception]]  # by their names in the DB-API

    def build_module(self) -> Any:
        """Return a DB-API module with this copy's exceptions, for SQLAlchemy's ``module=``."""
        return SimpleNamespace(**{**vars(sqlite3.dbapi2), **self.exceptions})


STANDARD: Final = Library(
    sqlite3.Connection, {name: getattr(sqlite3, name) for name in _EXCEPTIONS}
)

# By path, the application's copy or the reason for a refusal. Other files use `STANDARD`.
_choices: Final[dict[str, Library | str]] = {}


def find_library(path: str) -> Library:
    """Return the copy for a database's absolute path. Raises `ConfigError` if none is safe."""
    choice = _choices.get(path, STANDARD)
    if isinstance(choice, str):
        raise ConfigError(choice)
    return choice


def forget_library(path: str) -> None:
    """Drop an earlier choice, because the application has named a new engine for the file."""
    _choices.pop(path, None)


def use_module(path: str, module: Any) -> None:
    """Note the application's DB-API module. Raises `ConfigError` if Tidegate cannot use it."""
    if module.Error is sqlite3.Error:
        return
    for connection_class in _list_connection_classes():
        library = _load_library(connection_class)
        if library is not None and library.exceptions["Error"] is module.Error:
            _choices[path] = library
            return
    driver = getattr(module, "__name__", module.Error.__module__)
    refusal = _describe_refusal(path, driver)
    _choices[path] = refusal
    raise ConfigError(refusal)


def use_connection(path: str, connection: object) -> None:
    """Note the driver of an application's connection. `find_library` raises any refusal."""
    chosen = _choices.get(path, STANDARD)
    if isinstance(chosen, str):  # already refused
        return
    if isinstance(connection, chosen.connection_class):
        return
    for connection_class in _list_connection_classes():
        if isinstance(connection, connection_class):
            library = _load_library(connection_class)
            _choices[path] = library or _describe_refusal(path, "of your engine")


def resolve_path(name: str) -> str:
    """Return the absolute path of what a driver was asked to open: a path or a ``file:`` URI."""
    if name.startswith("file:"):
        name = unquote(name.removeprefix("file:").partition("?")[0])
    return str(Path(name).resolve())


def check_locking(name: str) -> None:
    """Raise `ConfigError` if the application's ``file:`` URI changes how the file is locked."""
    options = dict(parse_qsl(name.partition("?")[2])) if name.startswith("file:") else {}
    if options.get("nolock", "0").lower() not in ("0", "false", "no", "off"):
        option = "nolock"
    elif options.get("vfs", "unix") not in _USUAL_VFS:
        option = "vfs"
    else:
        return
    raise ConfigError(
        f"The database {resolve_path(name)} is opened with {option}={options[option]}. Tidegate's "
        "connections would not see its locks, and could corrupt it. Remove that option and keep "
        "the file on a local disk, or use PostgreSQL or MySQL."
    )


def is_second_copy_loaded() -> bool:
    """Return whether this process has imported a SQLite driver other than `sqlite3`."""
    return any(found is not sqlite3.Connection for found in _list_connection_classes())


def translate_error(error: Exception) -> Exception:
    """Return the `sqlite3` exception for that of another copy, and any other error itself."""
    if is_journal_pending(error):
        error.args = (_JOURNAL_PENDING,)  # SQLite says "attempt to write a readonly database"
    if isinstance(error, sqlite3.Error) or not hasattr(error, "sqlite_errorcode"):
        return error
    standard_class = STANDARD.exceptions.get(type(error).__name__, sqlite3.Error)
    translated = standard_class(*error.args)
    vars(translated).update(vars(error))
    return translated


def _describe_refusal(path: str, driver: str) -> str:
    return (
        f"The driver {driver} has its own copy of SQLite, which Tidegate cannot use. Opening "
        f"{path} with a second copy could lose commits. Use the driver sqlite3 or pysqlite3, or "
        "use PostgreSQL or MySQL."
    )


def _list_connection_classes() -> list[type]:
    """Return the connection class of each loaded SQLite extension, whatever its module's name."""
    return [
        found
        for found in object.__subclasses__()
        if type(found) is type
        and found.__name__ == "Connection"
        and isinstance(vars(found).get("executescript"), MethodDescriptorType)
    ]


@cache
def _load_library(connection_class: Any) -> Library | None:
    """Return ``None`` unless the class has what Tidegate needs of `sqlite3.Connection`."""
    with suppress(Exception):  # an unknown driver may raise anything
        subclass = type("Connection", (connection_class,), {})
        with closing(subclass("file::memory:", timeout=0, uri=True)) as connection:
            exceptions = {name: getattr(connection, name) for name in _EXCEPTIONS}
            try:
                connection.execute("SELECT missing")
            except exceptions["Error"] as error:  # its code tells a busy database from a fault
                if hasattr(error, "sqlite_errorcode"):
                    return Library(connection_class, exceptions)
    return None
