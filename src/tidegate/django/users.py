"""The user id of a request's stream, to which revocations and limits apply."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from tidegate._internal.clock import monotonic
from tidegate.django.conf import read_settings
from tidegate.gateway.publish.reauthorization import ARRIVAL, STARTED, Login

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


def read_login(request: Any, user: Any) -> Login | None:
    """Return whose logout ends the stream of an ``HttpRequest``. This loads a lazy user.

    A login is named by the primary key, because ``TIDEGATE["USER_ID"]`` and a grant's user may
    depend on the URL, so that a logout could not repeat them.
    """
    if (key := getattr(user, "pk", None)) is None:
        return None
    notes = getattr(request, "scope", request.META)
    arrival = notes.get(ARRIVAL)
    return Login(str(key), arrival.at if arrival else notes.get(STARTED, monotonic()))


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
