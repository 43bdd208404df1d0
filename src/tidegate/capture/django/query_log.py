"""Keeps our statements out of ``connection.queries``, if ``TIDEGATE["HIDE_SQL"]`` asks for that.

``assertNumQueries`` counts that log. While a statement of ours runs, the connection has another
log, which is then discarded. The statement still reaches execute wrappers and Django's logger.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Any

from django import conf

if TYPE_CHECKING:
    from collections.abc import Iterator
    from contextlib import AbstractContextManager


def pause_query_log(connection: Any) -> AbstractContextManager[None]:
    """Return a context that hides all of its statements, whatever the setting is."""
    return _use_log(connection, deque(maxlen=connection.queries_limit))


def hide_statements(connection: Any) -> AbstractContextManager[None]:
    """Return a context that hides all of its statements, if the setting asks for that."""
    if connection.queries_logged and _is_hiding_enabled():
        return pause_query_log(connection)
    return nullcontext()


def hide_transaction(
    connection: Any, transaction: AbstractContextManager[None]
) -> AbstractContextManager[None]:
    """Wrap a transaction to hide its ``BEGIN`` and its end, but not the statements in between."""
    if connection.queries_logged and _is_hiding_enabled():
        return _log_only_block(connection, transaction)
    return transaction


def _is_hiding_enabled() -> bool:
    # Read here, and not through `tidegate.django.conf`: an invalid setting must fail no write.
    options = getattr(conf.settings, "TIDEGATE", None)
    return isinstance(options, Mapping) and options.get("HIDE_SQL") is True


@contextmanager
def _log_only_block(connection: Any, transaction: AbstractContextManager[None]) -> Iterator[None]:
    visible_log = connection.queries_log
    with pause_query_log(connection), transaction, _use_log(connection, visible_log):
        yield


@contextmanager
def _use_log(connection: Any, log: deque[dict[str, str]]) -> Iterator[None]:
    previous, connection.queries_log = connection.queries_log, log
    try:
        yield
    finally:
        connection.queries_log = previous
