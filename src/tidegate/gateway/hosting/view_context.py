"""The snapshot of a view's context variables that ``copy_context`` gives to a run.

The frameworks' own variables stay in the view. Their names are private, so we also recognize them
in a second way: by the public class of their value, or by watching asgiref create one.
"""

from __future__ import annotations

import sys
from contextvars import Context, copy_context
from typing import TYPE_CHECKING, Final

from tidegate.backends.cleanup.dbapi import is_connection, omit_connections

if TYPE_CHECKING:
    from collections.abc import Callable

_STAY_IN_VIEW: Final = (
    "flask.",  # its contexts, which own ``g`` and Flask-SQLAlchemy's session
    # These three would lead ``sync_to_async`` to the request's thread.
    "thread_sensitive_context",
    "deadlock_context",
    "async_single_thread_context",
    "tidegate",  # the request's transaction, session and origin
)
"""A run does not get a variable whose name has one of these prefixes."""

_CONTEXT_CLASSES: Final = frozenset(
    {
        ("flask", "AppContext"),
        ("flask", "RequestContext"),
        ("asgiref", "ThreadSensitiveContext"),
        ("asgiref", "AsyncSingleThreadContext"),
    }
)
"""The package and the class of those variables' values."""


def capture_variables() -> Callable[[], None]:
    """Return a function that sets the caller's present variables in another task or thread."""
    prefixes = (*_STAY_IN_VIEW, *Context().run(_find_asgiref_local_names))
    values = {
        variable: omit_connections(value)
        for variable, value in copy_context().items()
        if not variable.name.startswith(prefixes) and not _belongs_to_thread(value)
    }

    def restore() -> None:
        for variable, value in values.items():
            variable.set(value)

    return restore


def _find_asgiref_local_names() -> list[str]:
    """In an empty context, return the names of the variables that asgiref's ``Local`` sets.

    They hold Django's cache clients.
    """
    if (module := sys.modules.get("asgiref.local")) is None:
        return []
    module.Local().probe = True
    return [variable.name for variable in copy_context()]


def _belongs_to_thread(value: object) -> bool:
    classes = {(str(kind.__module__).split(".")[0], kind.__name__) for kind in type(value).__mro__}
    return is_connection(value) or not classes.isdisjoint(_CONTEXT_CLASSES)
