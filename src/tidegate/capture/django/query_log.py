"""Keeps our statements out of ``connection.queries``, if ``TIDEGATE["HIDE_SQL"]`` asks for that.

``assertNumQueries`` counts that log. A hidden statement still reaches execute wrappers and Django's
logger. What to hide is kept per thread, because a live server's threads can share a connection.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from django import conf
from django.db.backends.utils import CursorDebugWrapper

if TYPE_CHECKING:
    from collections.abc import Iterator
    from contextlib import AbstractContextManager


_is_hidden: Final = ContextVar("tidegate hides statements", default=False)
_skips_next: Final = ContextVar("tidegate skips a statement", default=False)


class _QueryLog(deque[dict[str, str]]):
    """Replaces a connection's ``queries_log`` when its first entry is to be left out."""

    def append(self, entry: dict[str, str], /) -> None:
        if _skips_next.get():
            _skips_next.set(False)
        elif not _is_hidden.get():
            super().append(entry)


def hide_statements(connection: Any) -> AbstractContextManager[None]:
    """Return a context that hides all of its statements."""
    if not _is_hiding_enabled(connection):
        return nullcontext()
    _replace_log(connection)
    return _set_hidden(is_hidden=True)


def hide_transaction(
    connection: Any, transaction: AbstractContextManager[None]
) -> AbstractContextManager[None]:
    """Wrap a transaction to hide its ``BEGIN`` and its end, but not the statements in between."""
    if not _is_hiding_enabled(connection):
        return transaction
    _replace_log(connection)
    return _hide_begin_and_end(connection, transaction)


def skip_entry(cursor: Any) -> None:
    """Do not log a cursor's statement, whatever the setting. Call it as its last wrapper ends."""
    if isinstance(cursor, CursorDebugWrapper):  # other cursors log nothing
        _replace_log(cursor.db)
        _skips_next.set(True)


def cancel_skip() -> None:
    """Undo `skip_entry`. On a closed connection, Django raises before it writes the entry."""
    _skips_next.set(False)


def _is_hiding_enabled(connection: Any) -> bool:
    if not connection.queries_logged:
        return False
    # Read here, and not through `tidegate.django.conf`: an invalid setting must fail no write.
    options = getattr(conf.settings, "TIDEGATE", None)
    return isinstance(options, Mapping) and options.get("HIDE_SQL") is True


def _replace_log(connection: Any) -> None:
    log = connection.queries_log
    if not isinstance(log, _QueryLog):
        connection.queries_log = _QueryLog(log, log.maxlen)


@contextmanager
def _hide_begin_and_end(
    connection: Any, transaction: AbstractContextManager[None]
) -> Iterator[None]:
    was_hidden = _is_hidden.get()
    with _set_hidden(is_hidden=True), transaction, _set_hidden(is_hidden=was_hidden):
        # Django logs the COMMIT, and then runs the callbacks. Later ones may be the application's.
        connection.on_commit(lambda: _is_hidden.set(was_hidden))
        yield


@contextmanager
def _set_hidden(*, is_hidden: bool) -> Iterator[None]:
    token = _is_hidden.set(is_hidden)
    try:
        yield
    finally:
        _is_hidden.reset(token)
