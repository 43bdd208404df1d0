"""Releases a FastAPI request's dependencies before its response is streamed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from tidegate._internal.private_names import warn_about_private_name

if TYPE_CHECKING:
    from starlette.types import Scope


_REQUEST_STACK: Final = "fastapi_inner_astack"
_FUNCTION_STACK: Final = "fastapi_function_astack"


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
    if _REQUEST_STACK not in scope:
        warn_about_private_name(
            "FastAPI",
            f"the scope key {_REQUEST_STACK}",
            "each open stream holds its dependencies, such as a database connection",
        )
    elif _FUNCTION_STACK not in scope:
        warn_about_private_name(
            "FastAPI",
            f"the scope key {_FUNCTION_STACK}",
            'a stream\'s dependencies with scope="function" exit after those that they depend on',
        )
