"""`assert_watched`: fails a test whose code reads a table that nothing watches."""

from __future__ import annotations

import sys
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from tidegate.capture.reads import Recorder, recorders
from tidegate.capture.unwatched import list_unwatched, parse_tables

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator


@contextmanager
def assert_watched(ignore: Collection[Any] = ()) -> Iterator[None]:
    """Fail if the block reads a table that nothing watches, through SQLAlchemy or Django.

    It sees the queries of all threads. Sessions and permissions are left out, and so are the tables
    in ``Live(unwatched=...)`` and ``TIDEGATE["UNWATCHED"]``::

        with assert_watched(ignore=[Country]):
            client.get("/boards/1")

    Args:
        ignore: further models or table names to leave out.

    Raises:
        AssertionError: it lists each table with the line that would watch it.
        ConfigError: ``ignore`` has something else.
    """
    ignored = parse_tables(ignore)
    _observe_loaded_orms()
    recorder = Recorder()
    recorders[recorder] = recorder
    try:
        yield
    finally:
        del recorders[recorder]
    if lines := "\n".join(list_unwatched(recorder, ignored).values()):
        raise AssertionError(
            f"The block read tables that nothing watches:\n{lines}\n"
            "If a table needs no events, list it in assert_watched(ignore=[...])."
        )


def _observe_loaded_orms() -> None:
    """Either ORM may be missing, and an application that watches nothing has no hooks yet."""
    if "sqlalchemy" in sys.modules:
        from tidegate.capture.sqlalchemy.statements import listen_to_statements  # noqa: PLC0415

        listen_to_statements()
    if (django := sys.modules.get("django.apps")) and django.apps.ready:
        from tidegate.django.unwatched import observe_queries  # noqa: PLC0415

        observe_queries()
