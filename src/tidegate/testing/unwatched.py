"""`assert_watched`: fails a test whose code reads a table that nothing watches."""

from __future__ import annotations

import sys
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from tidegate._internal.extras import is_installed
from tidegate.capture.reads import Recorder, recorders
from tidegate.capture.unwatched import list_unwatched, parse_tables
from tidegate.errors import ConfigError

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
        ConfigError: ``ignore`` has something else, or the block itself has set up Django.
    """
    ignored = parse_tables(ignore)
    was_django_ready = _is_django_ready()
    _observe_orms()
    recorder = Recorder()
    recorders[recorder] = recorder
    try:
        yield
    finally:
        del recorders[recorder]
    if _is_django_ready() and not was_django_ready:
        raise ConfigError(
            "Django was set up inside assert_watched, as by a lazy import, so the block's queries "
            "were not seen. Call django.setup() before the block."
        )
    if lines := "\n".join(list_unwatched(recorder, ignored).values()):
        raise AssertionError(
            f"The block read tables that nothing watches:\n{lines}\n"
            "If a table needs no events, list it in assert_watched(ignore=[...])."
        )


def _observe_orms() -> None:
    """Either ORM may be missing, and an application that watches nothing has no hooks yet."""
    if is_installed("sqlalchemy"):  # the block may be the first to import it
        from tidegate.capture.sqlalchemy.statements import listen_to_statements  # noqa: PLC0415

        listen_to_statements()
    if _is_django_ready():
        from tidegate.django.unwatched import observe_queries  # noqa: PLC0415

        observe_queries()


def _is_django_ready() -> bool:
    django = sys.modules.get("django.apps")
    return django is not None and bool(django.apps.ready)
