"""Channel permissions from grants and namespace options, and responses to denied requests."""

from __future__ import annotations

import random
import time
from typing import TYPE_CHECKING, Final

import msgspec

from tidegate.errors import AccessDenied, UnknownNamespace
from tidegate.gateway.access.access import NoCredentials, is_reading
from tidegate.gateway.access.grant import EVERYTHING, SESSION, Grant
from tidegate.stream.responses import deny, refuse

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from starlette.requests import Request
    from starlette.responses import Response
    from starlette.types import Scope

    from tidegate.gateway.access.access import Access
    from tidegate.gateway.access.grant import Right
    from tidegate.gateway.namespaces import Namespace, Namespaces
    from tidegate.gateway.subscription.stream_request import StreamRequest
    from tidegate.stream.responses import RefusalForm


NO_ADMIN: Final = "this request requires the admin permission"

_ACTIONS = {"subscribe": "read", "publish": "publish to", "presence": "read the presence of"}


class AccessPolicy:
    """Checks channel permissions. Namespace options can extend what a grant allows."""

    def __init__(self, access: Access, namespaces: Namespaces) -> None:
        self._access = access
        self._namespaces = namespaces

    def grant_now(self, scope: Scope, channels: Sequence[str] = ()) -> Grant | None:
        """Like `Access.grant_now`, but admit anonymous clients to anonymous namespaces."""
        try:
            return self._access.grant_now(scope, channels)
        except NoCredentials:
            if not self._has_anonymous(channels):
                raise
            return Grant()

    async def grant(self, request: Request, channels: Sequence[str] = ()) -> Grant:
        """Like `Access.grant`, but admit anonymous clients to anonymous namespaces."""
        try:
            return await self._access.grant(request, channels)
        except NoCredentials:
            if not self._has_anonymous(channels):
                raise
            return Grant()

    def may(self, grant: Grant, right: Right, name: str) -> bool:
        """Return whether the grant or the channel's namespace allows the operation."""
        if grant.allows(right, name):
            return True
        options = self._find_namespace(name)
        if options is None or right == "presence":
            return False
        if right == "subscribe":
            return options.anonymous
        # Anonymous read access must not imply write access.
        if grant.user is None or not options.publish_from_client:
            return False
        return self.may(grant, "subscribe", name)

    def denied(self, grant: Grant, right: Right, names: Iterable[str]) -> dict[str, str]:
        """Map each denied channel to its error code."""
        if EVERYTHING in getattr(grant, right):
            return {}
        return {name: "access_denied" for name in names if not self.may(grant, right, name)}

    def check(self, grant: Grant, right: Right, names: Iterable[str]) -> None:
        """Raise `AccessDenied` unless the operation is allowed on every channel."""
        for name in self.denied(grant, right, names):
            error = f"no permission to {_ACTIONS[right]} {name}"
            raise AccessDenied(403, "access_denied", error)

    def check_admin(self, grant: Grant) -> None:
        """Raise `AccessDenied` unless the grant has the admin permission."""
        if not grant.admin:
            raise AccessDenied(403, "access_denied", NO_ADMIN)

    def check_unfiltered(self, grant: Grant, name: str) -> None:
        """Raise `AccessDenied` for a tag-restricted grant: history and snapshots are unfiltered."""
        if grant.tags:
            error = f"tag-restricted credentials cannot read the history or snapshot of {name}"
            raise AccessDenied(403, "access_denied", error)

    def restrict_stream(self, requested: StreamRequest, grant: Grant) -> StreamRequest:
        """Move forbidden channels to the request's ``denied`` and apply the grant's tags.

        Raises:
            AccessDenied: the requested tags conflict with the grant's.
        """
        denied = self.denied(grant, "subscribe", requested.channels)
        if grant.tags:
            denied |= {
                name: "access_denied" for name in requested.channels if self._has_snapshots(name)
            }
        if not denied and not grant.tags:
            return requested
        return msgspec.structs.replace(
            requested,
            channels=tuple([name for name in requested.channels if name not in denied]),
            denied=denied,
            tags=_merge_tags(requested.tags, grant.tags),
        )

    def _has_anonymous(self, channels: Iterable[str]) -> bool:
        for name in channels:
            options = self._find_namespace(name)
            if options is not None and options.anonymous:
                return True
        return False

    def _has_snapshots(self, name: str) -> bool:
        """Return whether the channel can send snapshots, which tags do not filter."""
        options = self._find_namespace(name)
        return options is not None and options.snapshot is not None

    def _find_namespace(self, name: str) -> Namespace | None:
        if name.startswith(SESSION):
            return None
        try:
            return self._namespaces.of(name)
        except UnknownNamespace:
            return None


def _merge_tags(
    requested: Mapping[str, str] | None, enforced: Mapping[str, str] | None
) -> Mapping[str, str] | None:
    if not requested or not enforced:
        return requested or enforced
    for key, value in enforced.items():
        if requested.get(key, value) != value:
            error = (
                "the requested tags conflict with the tags that the credentials are restricted to"
            )
            raise AccessDenied(403, "access_denied", error)
    return {**requested, **enforced}


def denial_response(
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
