"""Admin routes: list nodes and streams, disconnect and revoke."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from tidegate.errors import RevocationLimitExceeded, RevocationNotStored
from tidegate.gateway.http.admin_payloads import (
    DisconnectedAnswer,
    LiftedAnswer,
    NodeList,
    describe_event_streams,
    parse_revocation,
    parse_streams_query,
    parse_unrevoke,
)
from tidegate.stream.requests import shown
from tidegate.stream.responses import error_response, json_response, retry_after

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from starlette.requests import Request
    from starlette.responses import Response

    from tidegate.gateway.service import GatewayService

    Endpoint = Callable[[Request], Awaitable[Response]]


_log = logging.getLogger("tidegate.gateway")

_INSPECTION_SECONDS: Final = 10.0


class AdminRoutes:
    """Endpoints that require the admin permission.

    Args:
        gateway: the service to manage.
        check: raises unless the request is authorized.
        body: reads a request body within the size and time limits.

    Attributes:
        endpoints: by path and method.
    """

    def __init__(
        self,
        gateway: GatewayService,
        *,
        check: Callable[[Request], Awaitable[None]],
        body: Callable[[Request], Awaitable[bytes]],
    ) -> None:
        self._gateway = gateway
        self._check = check
        self._body = body
        self.endpoints: dict[str, dict[str, Endpoint]] = {
            "/v1/nodes": {"GET": self._nodes},
            "/v1/streams": {"GET": self._streams},
            "/v1/streams/{stream}/disconnect": {"POST": self._disconnect_stream},
            # A user id may contain slashes, for example an account URL.
            "/v1/users/{user:path}/disconnect": {"POST": self._disconnect_user},
            "/v1/tokens/revoke": {"POST": self._revoke},
            "/v1/tokens/unrevoke": {"POST": self._unrevoke},
            "/v1/events/streams": {"GET": self._event_streams},
        }

    async def _streams(self, request: Request) -> Response:
        await self._check(request)
        after, limit = parse_streams_query(request.query_params)
        return json_response(await self._gateway.cluster.streams(after=after, limit=limit))

    async def _nodes(self, request: Request) -> Response:
        await self._check(request)
        return json_response(NodeList(await self._gateway.cluster.nodes()))

    async def _disconnect_stream(self, request: Request) -> Response:
        await self._check(request)
        stream = request.path_params["stream"]
        if not await self._gateway.disconnect(stream_id=stream):
            return error_response(404, "stream_not_found", f"no stream {shown(stream)} is open")
        return json_response(DisconnectedAnswer(1))

    async def _disconnect_user(self, request: Request) -> Response:
        await self._check(request)
        count = await self._gateway.disconnect(user=request.path_params["user"])
        return json_response(DisconnectedAnswer(count))

    async def _revoke(self, request: Request) -> Response:
        await self._check(request)
        requested = parse_revocation(await self._body(request))
        try:
            count = await self._gateway.revoke(
                token_id=requested.token_id, user=requested.user, until=requested.until
            )
        except RevocationLimitExceeded as full:
            return error_response(409, "revocation_limit", str(full))
        except RevocationNotStored as unstored:
            return error_response(409, "revocation_not_stored", str(unstored))
        return json_response(DisconnectedAnswer(count))

    async def _unrevoke(self, request: Request) -> Response:
        await self._check(request)
        requested = parse_unrevoke(await self._body(request))
        lifted = await self._gateway.unrevoke(token_id=requested.token_id, user=requested.user)
        return json_response(LiftedAnswer(lifted))

    async def _event_streams(self, request: Request) -> Response:
        await self._check(request)
        try:
            async with asyncio.timeout(_INSPECTION_SECONDS):
                return json_response(await describe_event_streams(self._gateway.stream_inspector))
        except Exception:  # noqa: BLE001 - whatever a transport raises
            _log.exception("cannot read the event streams")
            error = "the event streams are temporarily unavailable; see the server's log"
            return error_response(503, "event_streams_unavailable", error, retry_after())
