"""What a client hears who may not do what it asks for."""

from __future__ import annotations

import random
import time
from typing import TYPE_CHECKING

from tidegate.gateway.access.access import is_reading
from tidegate.stream.refusal import deny, refuse

if TYPE_CHECKING:
    from collections.abc import Callable

    from starlette.responses import Response
    from starlette.types import Scope

    from tidegate.errors import AccessDenied
    from tidegate.stream.refusal import RefusalForm

__all__ = ["denial_answer"]


def denial_answer(
    denied: AccessDenied,
    scope: Scope,
    *,
    form: RefusalForm = "auto",
    rng: Callable[[], float] = random.random,
    clock: Callable[[], float] = time.time,
) -> Response:
    """Build the response to a denied request.

    An EventSource stops reconnecting on any status other than 200. That suits a revoked client,
    which gets 204, but not a temporary failure. Writes always get the plain status, whatever their
    ``Accept`` header, so they cannot mistake a denial for success. ``form="status"`` gives every
    client the plain status.
    """
    if not is_reading(scope):
        form = "status"
    if denied.code == "access_unavailable":
        return refuse(scope, "access_unavailable", denied.error, form=form, rng=rng, clock=clock)
    return deny(scope, denied.status, denied.code, denied.error, form=form)
