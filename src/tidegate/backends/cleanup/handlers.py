"""The cleanup around each call of a synchronous handler, in the handler's thread."""

from __future__ import annotations

import logging
import threading
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from tidegate.backends.cleanup.django_connections import call_with_connections
from tidegate.backends.cleanup.transactions import Transactions, listen

if TYPE_CHECKING:
    from collections.abc import Callable

    from tidegate.backends.cleanup.flask_contexts import CallContext

_LOG: Final = logging.getLogger("tidegate.events")


class HandlerCleanup:
    """Rolls back after a failed call. After a successful one, a later call may still commit."""

    def __init__(self, name: str, *, warn: bool) -> None:
        self._name = name
        self._warnings_left = threading.Semaphore(1 if warn else 0)
        listen()  # SQLAlchemy cannot add a listener while another thread calls the others

    def call(self, function: Callable[[], Any], context: CallContext | None) -> Any:
        """Call the handler, under Flask in ``context``."""
        transactions = Transactions()
        recorded = partial(transactions.record, function)
        if context is None:
            result = call_with_connections(recorded)
        else:
            result = self._call_in_context(recorded, transactions, context)
        if transactions.list_open() and self._warnings_left.acquire(blocking=False):
            _LOG.warning(
                "Handler %s returned with a SQLAlchemy transaction open. It keeps its connection, "
                "and a later call that fails in it is not rolled back. Commit or close the session "
                "before returning, as `with Session.begin() as session:` does. Logged once.",
                self._name,
            )
        return result

    def _call_in_context(
        self, function: Callable[[], Any], transactions: Transactions, context: CallContext
    ) -> Any:
        has_earlier_writes = context.is_open
        context.enter()
        try:
            result = call_with_connections(function)
        except BaseException as error:
            if not (has_earlier_writes and context.check_for_writes(transactions.list_open())):
                context.close(error)
            raise
        if not context.check_for_writes(transactions.list_open()):
            context.close(None)
        elif self._warnings_left.acquire(blocking=False):
            _LOG.warning(
                "Handler %s returned with uncommitted writes. Its Flask context and transaction "
                "stay open for its next call, and no other code can commit them. Call "
                "db.session.commit() or rollback() before returning, on MySQL also after a read. "
                "Logged once.",
                self._name,
            )
        return result
