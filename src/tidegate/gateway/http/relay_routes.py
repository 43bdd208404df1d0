"""The routes through which an outbox relay reads checkpoints and appends events and gaps."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from tidegate.checkpoints import MAX_CHECKPOINT, Append
from tidegate.errors import AccessDenied, InvalidEvent
from tidegate.gateway.access.grant import EVERYTHING
from tidegate.gateway.cluster.presence import JOIN, LEAVE
from tidegate.gateway.http.payloads import MAX_ITEMS
from tidegate.gateway.publish.appending import RelayedEvent  # noqa: TC001 - msgspec reads it
from tidegate.stream.requests import BadInput, decoded, read_body
from tidegate.stream.responses import json_response

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from tidegate.gateway.access.grant import Grant
    from tidegate.gateway.access.policy import AccessPolicy
    from tidegate.gateway.service import GatewayService


_VALUE: Final = re.compile(rf"[!-~]{{0,{MAX_CHECKPOINT}}}")
_FRAMING_BYTES: Final = 1024


class RelayBody(msgspec.Struct):
    """Names the outbox whose checkpoints are meant."""

    source: Annotated[str, msgspec.Meta(pattern=r"^[a-z0-9-]{1,64}$(?!\n)")]


class AppendBody(RelayBody):
    """Events and gaps, with at most one append per partition."""

    appends: list[Append[RelayedEvent]]


class ListingBody(msgspec.Struct):
    """Names a page of the broker's channels."""

    cursor: Annotated[str, msgspec.Meta(pattern=r"^[ -~]{0,512}$(?!\n)")] = ""


_listing: Final = msgspec.json.Decoder(ListingBody)
_status: Final = msgspec.json.Decoder(RelayBody)
_append: Final = msgspec.json.Decoder(AppendBody)


class RelayRoutes:
    """Endpoints that require the admin permission, or permission to publish to every channel."""

    def __init__(self, gateway: GatewayService, policy: AccessPolicy, max_body_bytes: int) -> None:
        self._gateway = gateway
        self._policy = policy
        # Checkpoints must not make an event too large that the publish route accepts.
        self._max_bytes = max_body_bytes + 2 * MAX_CHECKPOINT + _FRAMING_BYTES

    async def read_status(self, request: Request) -> Response:
        """Respond with a `RelayStatus`."""
        _check_grant(await self._policy.grant(request))
        body = decoded(_status, await read_body(request, _FRAMING_BYTES, drain=self._gateway.drain))
        return json_response(await self._gateway.appender.read_status(body.source))

    async def list_channels(self, request: Request) -> Response:
        """Respond with `ChannelNames`. A name can be a secret, so only an admin may ask."""
        self._policy.check_admin(await self._policy.grant(request))
        received = await read_body(request, _FRAMING_BYTES, drain=self._gateway.drain)
        cursor = decoded(_listing, received).cursor
        return json_response(await self._gateway.appender.list_channels(cursor))

    async def append(self, request: Request) -> Response:
        """Respond with an error or null for each item of each append."""
        gateway = self._gateway
        # Refuse before reading the body, unless authorization needs I/O and the channels.
        if (grant := gateway.access.grant_now(request.scope, None)) is not None:
            _check_grant(grant)
        received = await read_body(request, self._max_bytes, drain=gateway.drain)
        # These events are already committed, and a relay with its own broker would store them too.
        body = decoded(_append, received, any_depth=True)
        _check_appends(body.appends)
        names = list(dict.fromkeys(item.channel for part in body.appends for item in part.items))
        if grant is None:
            grant = await self._policy.grant(request, names)
            _check_grant(grant)
        denied = self._policy.denied(grant, "publish", names)
        errors = await gateway.appender.append(body.source, body.appends, denied, self._check_event)
        return json_response(errors)

    def _check_event(self, item: RelayedEvent) -> None:
        """Apply the checks that the publish route makes before it encodes an event."""
        try:
            msgspec.json.decode(item.data)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise InvalidEvent("invalid_data", f"the event is not valid JSON: {error}") from None
        if item.type in (JOIN, LEAVE) and self._gateway.namespaces.of(item.channel).join_leave:
            problem = f"{item.type} is reserved where join_leave is on; use another type"
            raise InvalidEvent("invalid_event_type", problem)


def _check_grant(grant: Grant) -> None:
    if not grant.admin and EVERYTHING not in grant.publish:
        problem = f"a relay needs the admin permission, or permission to publish to {EVERYTHING}"
        raise AccessDenied(403, "access_denied", problem)


def _check_appends(appends: list[Append[RelayedEvent]]) -> None:
    if sum(len(append.items) for append in appends) > MAX_ITEMS:
        raise BadInput("too_many_events", f"one request can append at most {MAX_ITEMS} events")
    valid_partitions = {append.partition for append in appends if append.partition >= 0}
    if len(valid_partitions) < len(appends):  # a partition is repeated or negative
        raise BadInput("invalid_body", "each append needs a partition of its own")
    for append in appends:
        # Without `expected`, no checkpoint is written, so the value is not used.
        texts = (
            (append.value, append.expected.store, append.expected.value) if append.expected else ()
        )
        if not all(map(_VALUE.fullmatch, texts)):
            problem = f"a checkpoint must be at most {MAX_CHECKPOINT} visible ASCII characters"
            raise BadInput("invalid_body", problem)
