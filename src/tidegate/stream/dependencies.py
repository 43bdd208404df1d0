"""Releases a FastAPI request's dependencies before its response is streamed."""

from __future__ import annotations

import logging
import re
import sys
from functools import cache
from typing import TYPE_CHECKING, Final

from tidegate._internal.private_names import warn_about_private_name

if TYPE_CHECKING:
    from starlette.types import Scope


_log = logging.getLogger("tidegate.stream")

_REQUEST_STACK: Final = "fastapi_inner_astack"
_FUNCTION_STACK: Final = "fastapi_function_astack"
_HOLDS_SINCE: Final = (0, 118)
"""Earlier versions of FastAPI exit the dependencies before they send the response."""
_FUNCTION_STACK_SINCE: Final = (0, 121)


def holds_dependencies(scope: Scope) -> bool:
    """Return whether FastAPI keeps a request's dependencies open until its response ends."""
    return _REQUEST_STACK in scope


async def release_dependencies(scope: Scope) -> None:
    """Exit the dependencies with ``yield``, which FastAPI would hold until the response ends.

    FastAPI has no public way to do that. Under other frameworks this does nothing.
    """
    for name in _FUNCTION_STACK, _REQUEST_STACK:
        if (dependencies := scope.get(name)) is not None:
            await dependencies.aclose()
    if not hasattr(scope.get("route"), "dependant"):
        return  # not a route of FastAPI
    version = getattr(sys.modules.get("fastapi"), "__version__", "")
    if _REQUEST_STACK not in scope:
        _warn_if_held(version)
    elif _FUNCTION_STACK not in scope and _parse_version(version) >= _FUNCTION_STACK_SINCE:
        warn_about_private_name(
            "FastAPI",
            f"the scope key {_FUNCTION_STACK}",
            'a stream\'s dependencies with scope="function" exit after those that they depend on',
        )


def _parse_version(version: str) -> tuple[int, ...]:
    return tuple(int(number) for number in re.findall(r"\d+", version)[:2])


@cache  # once per process
def _warn_if_held(version: str) -> None:
    if _parse_version(version) >= _HOLDS_SINCE:
        _log.warning(
            "FastAPI %s does not provide the scope key %r, so each open stream holds its "
            "dependencies, such as a database connection. Upgrade Tidegate, or declare them with "
            'Depends(..., scope="function").',
            version,
            _REQUEST_STACK,
        )
