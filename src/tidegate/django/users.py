"""The user id of a request's stream, to which revocations and limits apply."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from tidegate.django.conf import read_settings

if TYPE_CHECKING:
    from collections.abc import Callable


def identify_user(request: Any) -> str | None:
    """Return the result of ``TIDEGATE["USER_ID"]``, or else the user's primary key.

    An anonymous user has no id. This loads ``request.user``, so call it from synchronous code.
    """
    if (key := getattr(getattr(request, "user", None), "pk", None)) is None:
        return None
    if (function := load_user_id_function()) is None:
        return str(key)
    if (user := function(request)) in (None, ""):
        raise ImproperlyConfigured(
            f'TIDEGATE["USER_ID"] returned {user!r} for a logged-in user, whose streams could then '
            "not be revoked. Return a string that identifies the user."
        )
    return str(user)


def load_user_id_function() -> Callable[[Any], object] | None:
    """Return the function in ``TIDEGATE["USER_ID"]``, or raise `ImproperlyConfigured`."""
    given = read_settings().user_id
    advice = "Set it to a function that takes the request, or to the dotted path of one."
    try:
        function: object = import_string(given) if isinstance(given, str) else given
    except ImportError as error:
        raise ImproperlyConfigured(
            f'TIDEGATE["USER_ID"] cannot be imported: {error}. {advice}'
        ) from error
    if function is None or callable(function):
        return function
    raise ImproperlyConfigured(f'TIDEGATE["USER_ID"] is {given!r:.80}. {advice}')
