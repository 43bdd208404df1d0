"""What a publisher gives as ``tx``: whether it was forgotten. Pure.

What kinds there are, and whether one fits its database, only the transport knows that takes part;
one for tests takes whatever stands in the place of one.
"""

from __future__ import annotations

import inspect
from typing import Any, Final

from tidegate.errors import TxRequired
from tidegate.events.declaration import RawEvent, declaration_of

__all__ = ["check_sync_tx", "check_tx"]

_ENDS: Final = ("commit", "commit_transaction")
"""The commit methods of sessions and connections."""


def check_tx(event: Any, tx: Any) -> None:
    """Raise `TxRequired` if ``tx`` is ``None`` or a class.

    Only the transport knows which objects suit its database; a test transport accepts any.
    """
    if tx is None:
        raise _refusal(event, "tx is None; leave it out to publish without one")
    if isinstance(tx, type):
        problem = f"tx is the class {tx.__name__}; pass a session or connection instance"
        raise _refusal(event, problem)


def check_sync_tx(event: Any, tx: Any) -> None:
    """Like `check_tx`, but also reject an async transaction, which needs its event loop."""
    check_tx(event, tx)
    if any(inspect.iscoroutinefunction(getattr(tx, name, None)) for name in _ENDS):
        problem = f"{type(tx).__name__} belongs to an event loop; await bus.publish() there"
        raise _refusal(event, problem)


def _refusal(event: Any, problem: str) -> TxRequired:
    cls = type(event)
    return TxRequired(event.type if cls is RawEvent else declaration_of(cls).type, problem)
