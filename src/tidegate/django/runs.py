"""Runs on the Django app's gateway."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from tidegate.django.runtime import get_runtime
from tidegate.integrations.django import check_can_defer

if TYPE_CHECKING:
    from django.http import HttpRequest

    from tidegate.runs import Runs

__all__ = ["get_runs"]


async def get_runs(request: HttpRequest) -> Runs:
    """Return this process's `Runs`, with the options in ``TIDEGATE["RUNS"]``.

    Raises:
        ImproperlyConfigured: the server does not run `tidegate.django.asgi.get_asgi_application`.
        TidegateError: the database or the broker is unusable.
    """
    check_can_defer(request)
    return await get_runtime(asyncio.get_running_loop()).service.get_runs()
