"""The cleanup around each call of a synchronous handler, in the handler's thread."""

from __future__ import annotations

import logging
import threading
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from tidegate.backends.cleanup.django_connections import call_with_connections, roll_back_writes
from tidegate.backends.cleanup.flask_contexts import CallContext
from tidegate.backends.cleanup.transactions import Transactions, listen
from tidegate.backends.cleanup.writes import has_uncommitted_writes, list_discarded
from tidegate.errors import Permanent

if TYPE_CHECKING:
    from collections.abc import Callable

_LOG: Final = logging.getLogger("tidegate.events")


@dataclass(frozen=True)
class CommitRule:
    """Who may still commit the writes that a handler leaves open."""

    is_durable: bool = False
    """A stored event is marked as done after the call, so its writes cannot wait for another."""
    middleware_may_commit: bool = False
    """The application has a middleware around its handlers, which may own their transaction."""

    @property
    def requires_commit(self) -> bool:
        """Whether writes that are open at the handler's return fail the call."""
        return self.is_durable and not self.middleware_may_commit


class HandlerCleanup:
    """Rolls back after a failed call, and fails a call whose writes would be lost."""

    def __init__(self, name: str, rule: CommitRule, *, warn: bool) -> None:
        self._name = name
        self._rule = rule
        self._warnings_left = threading.Semaphore(1 if warn else 0)
        listen()  # SQLAlchemy cannot add a listener while another thread calls the others

    def call(self, function: Callable[[], Any], *, in_flask_context: bool) -> Any:
        """Call a synchronous handler."""
        with Transactions() as transactions:
            if in_flask_context:
                result = self._call_in_context(function, transactions)
            else:
                result = self._call_and_roll_back(function, transactions)
                if self._rule.requires_commit and transactions.roll_back_writes():
                    raise self._build_error()
            transactions.check_commit()  # the handler or a teardown may have caught the error
        if transactions.list_open() and self._warnings_left.acquire(blocking=False):
            _LOG.warning(
                "Handler %s returned with a SQLAlchemy transaction open, which keeps its "
                "connection. Commit or close the session before returning, as `with "
                "Session.begin() as session:` does. Logged once.",
                self._name,
            )
        return result

    def _call_and_roll_back(self, function: Callable[[], Any], transactions: Transactions) -> Any:
        if self._rule.requires_commit:
            function = partial(self._call_with_django_check, function)
        try:
            return call_with_connections(function)
        except BaseException:
            transactions.roll_back()
            raise

    def _call_with_django_check(self, function: Callable[[], Any]) -> Any:
        try:
            result = function()
        except BaseException:
            roll_back_writes(include_memory=True)  # or the retry would write twice
            raise
        if roll_back_writes(include_memory=False):
            raise self._build_error()
        return result

    def _call_in_context(self, function: Callable[[], Any], transactions: Transactions) -> Any:
        context = CallContext(self._name)
        try:
            result = context.run(partial(self._call_and_roll_back, function, transactions))
            self._check_inherited_rows(context, transactions)
            writers = transactions.list_writers()
            drivers = list(filter(has_uncommitted_writes, context.list_connections()))
        except BaseException as error:
            context.close(error)
            raise
        transactions.committed.clear()
        discarded = list_discarded(drivers, partial(context.close, None))
        committed = list(transactions.committed)
        if context.teardown_error is not None:
            # Flask has skipped the other functions, which would return the connections.
            transactions.roll_back()
            if _is_database_error(context.teardown_error):
                committed = []  # it may be the commit that has failed
                discarded = drivers
        if self._rule.middleware_may_commit:
            committed += transactions.list_open()
        if discarded or any(writer not in committed for writer in writers):
            transactions.roll_back()
            raise self._build_error() from context.teardown_error
        transactions.is_adoptable = not self._rule.middleware_may_commit
        return result

    def _check_inherited_rows(self, context: CallContext, transactions: Transactions) -> None:
        changes = context.row_changes
        if changes is None or self._rule.middleware_may_commit:
            return
        if changes.session not in transactions.committed and (lost := changes.discard_lost()):
            transactions.roll_back()
            raise Permanent(
                f"Handler {self._name} changed {', '.join(lost)} in a row that was loaded outside "
                "of the call, so its commit cannot save that change. Keep only the row's id, and "
                "load it in the handler with db.session.get. If the row is only a cache, detach it "
                "with db.session.remove() after loading it."
            )

    def _build_error(self) -> Permanent:
        return Permanent(
            f"Handler {self._name} returned with uncommitted writes, which were rolled back. "
            "Commit them before returning, or call rollback() to discard them."
        )


def _is_database_error(error: Exception) -> bool:
    """Every driver has its own class of this name, and so does SQLAlchemy."""
    return any(kind.__name__ == "DatabaseError" for kind in type(error).__mro__)
