"""The gateway's HTTP routes."""

from __future__ import annotations

import asyncio
import logging
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

import msgspec
from starlette.applications import Starlette
from starlette.datastructures import QueryParams
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Match, Route

from tidegate.errors import (
    AccessDenied,
    BrokerUnavailable,
    ConfigError,
    InvalidChannelName,
    InvalidEvent,
    SnapshotAhead,
    StreamDenied,
    UnknownNamespace,
)
from tidegate.gateway.access.access import NoCredentials
from tidegate.gateway.access.denial import denial_answer
from tidegate.gateway.access.door import Door
from tidegate.gateway.admin_routes import AdminRoutes
from tidegate.gateway.brokers.base import PublishError
from tidegate.gateway.cluster.presence import JOIN, LEAVE
from tidegate.gateway.frames import event_envelope
from tidegate.gateway.names import checked_name
from tidegate.gateway.openapi import document
from tidegate.gateway.payloads import (
    MAX_PUBLISH_BYTES,
    PublishAnswer,
    RemovedAnswer,
    StoredAnswer,
    TicketAnswer,
    channel_cursor,
    outcome,
    parse_history_query,
    parse_presence_query,
    parse_publish,
    parse_snapshot,
    parse_stream_body,
    parse_stream_query,
    parse_ticket,
)
from tidegate.gateway.streams import denial
from tidegate.stream import EventStream
from tidegate.stream.answers import by_method, error_answer, json_answer, json_errors
from tidegate.stream.bodies import BodyError, body_error_answer, read_body
from tidegate.stream.cursor import given_cursor
from tidegate.stream.event_stream import SHORT_QUERY, raw_cursor_of
from tidegate.stream.input import BadInput, raw_header
from tidegate.stream.opening import OpeningDenied, OpeningRefused
from tidegate.stream.refusal import refuse, retry_after

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence
    from contextlib import AbstractAsyncContextManager

    from starlette.types import Receive, Scope, Send

    from tidegate.gateway.access.access import Access
    from tidegate.gateway.access.grant import Grant, Right
    from tidegate.gateway.brokers.base import PublishRequest, PublishResult
    from tidegate.gateway.gateway import Gateway
    from tidegate.gateway.subscription import StreamRequest

    Endpoint = Callable[[Request], Awaitable[Response]]

__all__ = ["GatewayRoutes"]

_log = logging.getLogger("tidegate.gateway")

_SNAPSHOT_SECONDS: Final = 30.0
_TICKET_BYTES: Final = 32 * 1024
"""The body limit for ticket requests. A larger ticket would not fit in a URL with its channels."""


class _Route(Route):
    """Matches channel names with an encoded slash, so that they get a validation error.

    Servers decode ``%2F`` before routing, so only the raw path distinguishes it from a separator.
    """

    def matches(self, scope: Scope) -> tuple[Match, Scope]:
        """See `Route.matches`."""
        match, found = super().matches(scope)
        name = found.get("path_params", {}).get("channel", "-")
        if not name or ("/" in name and b"%2f" not in scope.get("raw_path", b"").lower()):
            return Match.NONE, {}
        return match, found


class GatewayRoutes:
    """The gateway's ``routes``. ``stream_options`` are passed to every `EventStream`."""

    def __init__(
        self,
        gateway: Gateway,
        *,
        access: Access,
        max_body_bytes: int,
        max_event_bytes: int,
        max_channels: int,
        stream_options: dict[str, Any],
        lifespan: Callable[[Any], AbstractAsyncContextManager[dict[str, Any]]],
        rng: Callable[[], float],
    ) -> None:
        self._gateway = gateway
        self._access = access
        self._door = Door(access, gateway.namespaces)
        self._max_body_bytes = max_body_bytes
        self._max_publish_bytes = max(MAX_PUBLISH_BYTES, max_event_bytes, 2 * max_body_bytes)
        self._max_channels = max_channels
        self._stream_options = stream_options
        # Clients of one page send the same query, and parsing it takes 15 µs.
        self._read = lru_cache(maxsize=1024)(self._read_query)
        self._rng = rng
        one = "/v1/channels/{channel:path}"
        table: dict[str, dict[str, Endpoint]] = {
            "/v1/stream": {"GET": self._stream, "POST": self._stream_of_body},
            "/v1/publish": {"POST": self._publish},
            "/v1/channels": {"GET": self._channels},
            f"{one}/history": {"GET": self._history, "DELETE": self._remove_history},
            f"{one}/snapshot": {"GET": self._get_snapshot, "PUT": self._put_snapshot},
            f"{one}/presence": {"GET": self._presence},
            one: {"GET": self._channel},
            "/v1/tickets": {"POST": self._ticket},
            **AdminRoutes(gateway, check=self._check_admin, body=self._body).endpoints,
            "/v1/openapi.json": {"GET": self._openapi},
        }
        self.routes: list[Route] = [
            _Route(path, self._answered(by_method(endpoints)), methods=list(endpoints))
            for path, endpoints in table.items()
        ]
        self._app = Starlette(
            routes=self.routes, exception_handlers=json_errors(), lifespan=lifespan
        )
        self._app.router.redirect_slashes = False

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request."""
        await self._app(scope, receive, send)

    def _answered(self, endpoint: Endpoint) -> Endpoint:
        """Wrap an endpoint to convert expected exceptions to error responses."""

        async def answer(request: Request) -> Response:
            try:
                return await endpoint(request)
            except BadInput as bad:
                return error_answer(400, bad.code, bad.error)
            except InvalidEvent as bad:
                return error_answer(400, bad.code, bad.problem)
            except InvalidChannelName as bad:
                return error_answer(400, "invalid_channel", str(bad))
            except UnknownNamespace as bad:
                return error_answer(400, "unknown_namespace", str(bad))
            except SnapshotAhead as conflict:
                return error_answer(409, "snapshot_ahead", str(conflict))
            except OpeningDenied as denied:
                return error_answer(denied.status, denied.code, denied.error)
            except AccessDenied as denied:
                options = self._stream_options
                return denial_answer(
                    denied,
                    request.scope,
                    form=options["refusal"],
                    rng=self._rng,
                    clock=options["clock"],
                )
            except BrokerUnavailable as error:
                return self._broker_unavailable(str(error))
            except BodyError as error:
                return body_error_answer(error, rng=self._rng)
            except ClientDisconnect:
                # The client is gone and will not see this response.
                return Response(status_code=400)

        return answer

    def _broker_unavailable(self, error: str) -> Response:
        return error_answer(503, "broker_unavailable", error, retry_after(self._rng))

    async def _body(self, request: Request, limit: int | None = None) -> bytes:
        most = self._max_body_bytes if limit is None else min(limit, self._max_body_bytes)
        return await read_body(request, most, drain=self._gateway.drain)

    # -- access ----------------------------------------------------------------------------

    async def _granted(self, request: Request, channels: Sequence[str] = ()) -> Grant:
        """Return what a request may do that names some channels.

        Raises:
            AccessDenied: its credentials do not count, or it has none and needs some.
        """
        return await self._door.grant(request, channels)

    async def _check(self, request: Request, right: Right, *names: str) -> Grant:
        """Require a permission on all named channels and return the grant."""
        grant = await self._granted(request, names)
        self._door.check(grant, right, names)
        return grant

    def _check_early(self, request: Request) -> None:
        """Reject missing or invalid credentials before reading the body, when possible."""
        try:
            self._access.grant_now(request.scope, None)
        except NoCredentials:
            if not self._gateway.namespaces.any_anonymous:
                raise

    async def _check_admin(self, request: Request) -> None:
        self._door.check_admin(await self._granted(request))

    async def _ticket(self, request: Request) -> Response:
        self._check_early(request)
        asked = parse_ticket(
            await self._body(request, _TICKET_BYTES), max_channels=self._max_channels
        )
        names = asked.channels
        grant = await self._check(request, "subscribe", *names)
        return json_answer(TicketAnswer(*self._access.make_ticket(grant, names, asked.ttl)))

    # -- streams ---------------------------------------------------------------------------

    def stream_now(self, request: Request) -> EventStream | None:
        """See `Gateway.stream_now`."""
        try:
            asked = self._asked(request)
            grant = self._door.grant_now(request.scope, asked.channels)
            response = None if grant is None else self._stream_of(request, asked, grant)
        except (BadInput, OpeningDenied, AccessDenied):
            return None
        return response if isinstance(response, EventStream) else None

    def _asked(self, request: Request) -> StreamRequest:
        raw: bytes = request.scope["query_string"]
        # Long queries rarely repeat, so they bypass the cache.
        asked = (self._read if len(raw) <= SHORT_QUERY else self._read.__wrapped__)(raw)
        header = raw_header(request.scope, b"last-event-id")
        # An empty header is treated as absent.
        return (
            msgspec.structs.replace(asked, cursor=given_cursor(header, None)) if header else asked
        )

    def _read_query(self, raw: bytes) -> StreamRequest:
        query = QueryParams(raw)
        cursor = given_cursor(None, query.get("lastEventId"))
        return parse_stream_query(query, cursor, max_channels=self._max_channels)

    async def _stream(self, request: Request) -> Response:
        asked = self._asked(request)
        return self._stream_of(request, asked, await self._granted(request, asked.channels))

    async def _stream_of_body(self, request: Request) -> Response:
        self._check_early(request)
        body = await self._body(request)
        asked = parse_stream_body(body, raw_cursor_of(request), max_channels=self._max_channels)
        return self._stream_of(request, asked, await self._granted(request, asked.channels))

    def _stream_of(self, request: Request, asked: StreamRequest, grant: Grant) -> Response:
        asked = self._door.stream_of(asked, grant)
        unknown = dict.fromkeys(
            self._gateway.namespaces.unknown(asked.channels), "unknown_namespace"
        )
        if len(unknown) == len(asked.channels):
            # Checked before opening the stream, so that HEAD gets the same status.
            raise denial(StreamDenied({**(asked.denied or {}), **unknown}))
        if request.method == "HEAD" and not self._gateway.drain.draining:
            refusal = self._refusal_of(asked, unknown)
            if refusal is not None:
                return self._refuse(request, refusal)
        source = self._gateway.subscription_of(asked, knows_cursor=True)
        place = source.place = self._gateway.place_of(request, grant, asked.channels)
        return EventStream(
            source, request, place=place, expires=grant.expires, **self._stream_options
        )

    def _refusal_of(self, asked: StreamRequest, denied: dict[str, str]) -> OpeningRefused | None:
        """Predict from local state whether ``GET`` would be temporarily refused, for ``HEAD``.

        Channels at their subscriber limit are added to ``denied``.

        Raises:
            OpeningDenied: all channels are denied.
        """
        node = self._gateway.node
        here = {channel.name: channel for channel in node.channels()}
        for name in asked.channels:
            limit = None if name in denied else self._gateway.namespaces.of(name).max_subscribers
            if limit is not None and name in here and here[name].streams >= limit:
                denied[name] = "subscriber_limit"
        wanted = [name for name in asked.channels if name not in denied]
        if not wanted:
            answer = denial(StreamDenied(denied))
            if isinstance(answer, OpeningDenied):
                raise answer
            return answer
        # A live stream of already subscribed channels needs no broker call.
        asks = asked.tail is not None or asked.from_beginning or any(n not in here for n in wanted)
        if asks and not node.available:
            return OpeningRefused("broker_unavailable", "the broker is unavailable")
        return None

    def _refuse(self, request: Request, refusal: OpeningRefused) -> Response:
        options = self._stream_options
        return refuse(
            request.scope,
            refusal.kind,
            refusal.error,
            form=options["refusal"],
            rng=options["rng"],
            clock=options["clock"],
        )

    # -- publishing ------------------------------------------------------------------------

    async def _publish(self, request: Request) -> Response:
        # Authenticate before reading the body, when possible.
        grant = self._access.grant_now(request.scope, None)
        items = parse_publish(await self._body(request))
        names = list(dict.fromkeys(name for item in items for name in item.targets))
        if grant is None:
            grant = await self._granted(request, names)
        requests: list[PublishRequest] = []
        for number, item in enumerate(items):
            where = f"event {number}: " if len(items) > 1 else ""
            try:
                requests += self._gateway.encode(item.publishable(), item.targets)
                if item.type in {JOIN, LEAVE} and any(
                    self._gateway.namespaces.of(name).join_leave for name in item.targets
                ):
                    raise BadInput(
                        "invalid_event_type",
                        f"{where}{item.type} is reserved where join_leave is on; use another type",
                    )
            except InvalidEvent as bad:
                raise BadInput(bad.code, f"{where}{bad.problem}") from None
            except InvalidChannelName as bad:
                raise BadInput("invalid_channel", f"{where}{bad}") from None
        size = sum(len(one.payload) for one in requests)
        if size > self._max_publish_bytes and len(requests) > 1:
            # An event for many channels is stored once for each of them.
            raise BadInput(
                "event_too_large",
                f"one request can publish at most {self._max_publish_bytes} bytes over all its "
                f"channels, not {size}",
            )
        results = await self._publish_granted(grant, names, requests)
        failures = [result for result in results if isinstance(result, PublishError)]
        if failures and len(failures) == len(results):
            codes = {failure.code for failure in failures}
            if codes == {"broker_unavailable"}:
                return self._broker_unavailable(failures[0].error)
        return json_answer(PublishAnswer([outcome(result) for result in results]))

    async def _publish_granted(
        self, grant: Grant, names: Sequence[str], requests: list[PublishRequest]
    ) -> list[PublishResult | PublishError]:
        """Publish the permitted requests and return one result per request, in order."""
        denied = self._door.denied(grant, "publish", names)
        if not denied:
            return await self._gateway.publish_encoded(requests)
        allowed = [one for one in requests if one.channel not in denied]
        results = iter(await self._gateway.publish_encoded(allowed) if allowed else ())
        error = "no permission to publish to this channel"
        return [
            PublishError(channel=one.channel, code="access_denied", error=error)
            if one.channel in denied
            else next(results)
            for one in requests
        ]

    # -- channels --------------------------------------------------------------------------

    async def _readable(self, request: Request, *, whole: bool = False) -> str:
        """Authorize reading the path's channel. ``unfiltered`` rejects tag-restricted grants."""
        name = checked_name(request.path_params["channel"])
        grant = await self._check(request, "subscribe", name)
        if whole:
            self._door.check_whole(grant, name)
        return self._served(name)

    async def _owned(self, request: Request) -> str:
        """Authorize modifying the path's channel. ``publish_from_client`` is not sufficient."""
        name = checked_name(request.path_params["channel"])
        if not (await self._granted(request, (name,))).allows("publish", name):
            error = f"no permission to publish to {name}"
            raise AccessDenied(403, "access_denied", error)
        return self._served(name)

    def _served(self, name: str) -> str:
        # After authorization, so that unauthorized clients cannot probe for namespaces.
        self._gateway.namespaces.of(name)
        return name

    async def _channels(self, request: Request) -> Response:
        await self._check_admin(request)
        return json_answer(await self._gateway.cluster.channels())

    async def _channel(self, request: Request) -> Response:
        return json_answer(await self._gateway.channel(await self._readable(request)))

    async def _presence(self, request: Request) -> Response:
        name = checked_name(request.path_params["channel"])
        await self._check(request, "presence", name)
        after, limit = parse_presence_query(request.query_params)
        try:
            return json_answer(await self._gateway.presence(name, after=after, limit=limit))
        except ConfigError as error:
            return error_answer(404, "presence_disabled", str(error))

    async def _history(self, request: Request) -> Response:
        name = await self._readable(request, whole=True)
        after, limit = parse_history_query(request.query_params)
        page = await self._gateway.history(name, after=after, limit=limit)
        return json_answer(
            {
                "events": [msgspec.Raw(event_envelope(name, one)) for one in page.publications],
                "epoch": page.head.epoch,
                "position": page.head.position,
                "complete": page.complete,
            }
        )

    async def _remove_history(self, request: Request) -> Response:
        name = await self._owned(request)
        head = await self._gateway.remove_history(name)
        return json_answer(RemovedAnswer(name, head.epoch, head.position))

    async def _put_snapshot(self, request: Request) -> Response:
        name = await self._owned(request)
        given = parse_snapshot(await self._body(request))
        stored = await self._gateway.put_snapshot(name, given.state, given.position)
        cursor = channel_cursor(name, stored.epoch, stored.position)
        return json_answer(StoredAnswer(stored.position, stored.epoch, cursor))

    async def _get_snapshot(self, request: Request) -> Response:
        name = await self._readable(request, whole=True)
        try:
            async with asyncio.timeout(_SNAPSHOT_SECONDS):
                snapshot = await self._gateway.get_snapshot(name)
        except BrokerUnavailable:
            raise
        except TimeoutError:
            _log.warning("channel %s: fetching the snapshot timed out", name)
            error = "fetching the snapshot timed out; retry later"
            return error_answer(503, "snapshot_timeout", error, retry_after(self._rng))
        except Exception:  # noqa: BLE001 - the provider is application code
            _log.exception("channel %s: cannot fetch the snapshot", name)
            error = "the snapshot provider failed; see the server's log"
            return error_answer(500, "snapshot_failed", error)
        if snapshot is None:
            return error_answer(404, "snapshot_not_found", f"the channel {name} has no snapshot")
        return json_answer(
            {
                "state": msgspec.Raw(snapshot.state),
                "position": snapshot.position,
                "epoch": snapshot.epoch,
                "cursor": channel_cursor(name, snapshot.epoch, snapshot.position),
            }
        )

    async def _openapi(self, request: Request) -> Response:
        await self._granted(request)
        return json_answer(document(server=request.scope.get("root_path") or "/"))
