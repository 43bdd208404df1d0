"""Channel permissions from grants and namespace options, and responses to denied requests."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from tidegate.errors import AccessDenied, UnknownNamespace
from tidegate.gateway.access.access import NoCredentials
from tidegate.gateway.access.grant import EVERYTHING, SESSION, Grant

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from starlette.requests import Request
    from starlette.types import Scope

    from tidegate.gateway.access.access import Access
    from tidegate.gateway.access.grant import Right
    from tidegate.gateway.namespaces import Namespace, Namespaces
    from tidegate.gateway.subscription import StreamRequest

__all__ = ["NO_ADMIN", "Door"]

NO_ADMIN: Final = "this request requires the admin permission"

_DOING = {"subscribe": "read", "publish": "publish to", "presence": "read the presence of"}


class Door:
    """Checks channel permissions. Namespace options can extend what a grant allows."""

    def __init__(self, access: Access, namespaces: Namespaces) -> None:
        self._access = access
        self._namespaces = namespaces

    def grant_now(self, scope: Scope, channels: Sequence[str] = ()) -> Grant | None:
        """Like `Access.grant_now`, but admit anonymous clients to anonymous namespaces."""
        try:
            return self._access.grant_now(scope, channels)
        except NoCredentials:
            return self._for_everybody(channels)

    async def grant(self, request: Request, channels: Sequence[str] = ()) -> Grant:
        """Like `Access.grant`, but admit anonymous clients to anonymous namespaces."""
        try:
            return await self._access.grant(request, channels)
        except NoCredentials:
            return self._for_everybody(channels)

    def may(self, grant: Grant, right: Right, name: str) -> bool:
        """Return whether the grant or the channel's namespace allows the operation."""
        if grant.allows(right, name):
            return True
        options = self._options_of(name)
        if options is None or right == "presence":
            return False
        if right == "subscribe":
            return options.anonymous
        # Anonymous read access must not imply write access.
        known = grant.user is not None and options.publish_from_client
        return known and self.may(grant, "subscribe", name)

    def denied(self, grant: Grant, right: Right, names: Iterable[str]) -> dict[str, str]:
        """Map each denied channel to its error code."""
        if EVERYTHING in getattr(grant, right):
            return {}
        return {name: "access_denied" for name in names if not self.may(grant, right, name)}

    def check(self, grant: Grant, right: Right, names: Iterable[str]) -> None:
        """Raise `AccessDenied` unless the operation is allowed on every channel."""
        for name in self.denied(grant, right, names):
            error = f"no permission to {_DOING[right]} {name}"
            raise AccessDenied(403, "access_denied", error)

    def check_admin(self, grant: Grant) -> None:
        """Raise `AccessDenied` unless the grant has the admin permission."""
        if not grant.admin:
            raise AccessDenied(403, "access_denied", NO_ADMIN)

    def check_whole(self, grant: Grant, name: str) -> None:
        """Raise `AccessDenied` for a tag-restricted grant: history and snapshots are unfiltered."""
        if grant.tags:
            error = f"tag-restricted credentials cannot read the history or snapshot of {name}"
            raise AccessDenied(403, "access_denied", error)

    def stream_of(self, asked: StreamRequest, grant: Grant) -> StreamRequest:
        """Move forbidden channels to the request's ``denied`` and apply the grant's tags.

        Raises:
            AccessDenied: the requested tags conflict with the grant's.
        """
        denied = self.denied(grant, "subscribe", asked.channels)
        if grant.tags:
            denied |= {name: "access_denied" for name in asked.channels if self._tells_state(name)}
        if not denied and not grant.tags:
            return asked
        return msgspec.structs.replace(
            asked,
            channels=tuple([name for name in asked.channels if name not in denied]),
            denied=denied,
            tags=_both(asked.tags, grant.tags),
        )

    def _for_everybody(self, channels: Iterable[str]) -> Grant:
        for name in channels:
            options = self._options_of(name)
            if options is not None and options.anonymous:
                return Grant()
        raise NoCredentials

    def _tells_state(self, name: str) -> bool:
        """Return whether the channel can send snapshots, which tags do not filter."""
        options = self._options_of(name)
        return options is not None and options.snapshot is not None

    def _options_of(self, name: str) -> Namespace | None:
        if name.startswith(SESSION):
            return None
        try:
            return self._namespaces.of(name)
        except UnknownNamespace:
            return None


def _both(
    asked: Mapping[str, str] | None, enforced: Mapping[str, str] | None
) -> Mapping[str, str] | None:
    if not asked or not enforced:
        return asked or enforced
    for key, value in enforced.items():
        if asked.get(key, value) != value:
            error = (
                "the requested tags conflict with the tags that the credentials are restricted to"
            )
            raise AccessDenied(403, "access_denied", error)
    return {**asked, **enforced}
