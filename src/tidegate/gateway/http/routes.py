"""The gateway's HTTP routes."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final, TypeGuard

import msgspec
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
    UnknownNamespace,
)
from tidegate.gateway.access.access import NoCredentials, is_reading
from tidegate.gateway.access.grant import EVERYTHING
from tidegate.gateway.access.policy import denial_response
from tidegate.gateway.brokers.base import PublishError
from tidegate.gateway.cluster.presence import JOIN, LEAVE
from tidegate.gateway.http.admin_routes import AdminRoutes
from tidegate.gateway.http.openapi import document
from tidegate.gateway.http.payloads import (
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
    parse_ticket,
)
from tidegate.gateway.http.relay_routes import RelayRoutes
from tidegate.gateway.names import checked_name
from tidegate.gateway.publish.publishing import encode_event, encode_request
from tidegate.gateway.publish.reauthorization import REAUTHORIZE, reauthorizes
from tidegate.gateway.wire.frames import build_frames
from tidegate.gateway.wire.gaps import precedes_gap
from tidegate.stream.event_stream import raw_cursor_of
from tidegate.stream.opening import OpeningDenied
from tidegate.stream.requests import (
    BadInput,
    BodyError,
    BodyInterrupted,
    body_error_response,
    read_body,
)
from tidegate.stream.responses import (
    by_method,
    error_response,
    json_response,
    retry_after,
    shorten_retry,
)

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from starlette.types import Scope

    from tidegate.gateway.access.grant import Grant, Right
    from tidegate.gateway.brokers.base import PublishRequest, PublishResult
    from tidegate.gateway.http.admission import StreamAdmission
    from tidegate.gateway.http.payloads import PublishBody
    from tidegate.gateway.service import GatewayService
    from tidegate.gateway.subscription.stream_request import StreamRequest

    Endpoint = Callable[[Request], Awaitable[Response]]


_log = logging.getLogger("tidegate.gateway")

_PRESENCE_TYPES: Final = frozenset({JOIN, LEAVE})
_SNAPSHOT_SECONDS: Final = 30.0
_SINGLE_EVENT_BYTES: Final = 4096
"""A larger body probably has several events, so `prepare_publish` would parse it in vain."""

_TICKET_BYTES: Final = 32 * 1024
"""The body limit for ticket requests. A larger ticket would not fit in a URL with its channels."""


DEFERRED_STREAM: Final = "tidegate.deferred_stream"
"""Optional scope key for a list that receives a stream's response, for the caller to send."""


class _NoResponse(Response):
    async def __call__(self, *_: object) -> None:
        """Send nothing."""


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
    """Builds the Starlette ``routes`` for a `GatewayService`."""

    def __init__(
        self,
        gateway: GatewayService,
        admission: StreamAdmission,
        *,
        max_body_bytes: int,
        max_event_bytes: int,
        rng: Callable[[], float],
    ) -> None:
        self._gateway = gateway
        self._admission = admission
        self._access = gateway.access
        self._outages = gateway.node.outages
        self._policy = admission.policy
        self._max_body_bytes = max_body_bytes
        self._max_event_bytes = max_event_bytes
        self._max_publish_bytes = max(MAX_PUBLISH_BYTES, max_event_bytes, 2 * max_body_bytes)
        self._rng = rng
        channel = "/v1/channels/{channel:path}"
        relay = RelayRoutes(gateway, self._policy, max_body_bytes)
        table: dict[str, dict[str, Endpoint]] = {
            "/v1/stream": {"GET": self._stream, "POST": self._post_stream},
            "/v1/publish": {"POST": self._publish},
            "/v1/relay/status": {"POST": relay.read_status},
            "/v1/relay/channels": {"POST": relay.list_channels},
            "/v1/relay/append": {"POST": relay.append},
            "/v1/channels": {"GET": self._channels},
            f"{channel}/history": {"GET": self._history, "DELETE": self._remove_history},
            f"{channel}/snapshot": {"GET": self._get_snapshot, "PUT": self._put_snapshot},
            f"{channel}/presence": {"GET": self._presence},
            channel: {"GET": self._channel},
            "/v1/tickets": {"POST": self._ticket},
            **AdminRoutes(gateway, check=self._check_admin, body=self._body).endpoints,
            "/v1/openapi.json": {"GET": self._openapi},
        }
        self.routes: list[Route] = [
            _Route(path, self._handle_errors(by_method(endpoints)), methods=list(endpoints))
            for path, endpoints in table.items()
        ]

    def _handle_errors(self, endpoint: Endpoint) -> Endpoint:
        """Wrap an endpoint to convert expected exceptions to error responses."""

        async def handle(request: Request) -> Response:
            try:
                return await endpoint(request)
            except BadInput as bad:
                return error_response(400, bad.code, bad.error)
            except InvalidEvent as bad:
                return error_response(400, bad.code, bad.problem)
            except InvalidChannelName as bad:
                return error_response(400, "invalid_channel", str(bad))
            except UnknownNamespace as bad:
                return error_response(400, "unknown_namespace", str(bad))
            except SnapshotAhead as conflict:
                return error_response(409, "snapshot_ahead", str(conflict))
            except OpeningDenied as denied:
                return error_response(denied.status, denied.code, denied.error)
            except AccessDenied as denied:
                options = self._admission.stream_options
                return denial_response(
                    denied,
                    request.scope,
                    form=options["refusal"],
                    rng=self._rng,
                    clock=options["clock"],
                )
            except BrokerUnavailable as error:
                # The other routes that can fail in this way are for admins, relays and publishers.
                reads_channel = "channel" in request.path_params and is_reading(request.scope)
                if reads_channel:
                    return self._broker_unavailable(self._outages.describe(error))
                return self._broker_unavailable(str(error))
            except BodyError as error:
                return body_error_response(error, rng=self._rng)
            except ClientDisconnect:
                # The client is gone and will not see this response.
                return Response(status_code=400)

        return handle

    def _broker_unavailable(self, error: str) -> Response:
        return error_response(503, "broker_unavailable", error, retry_after(self._rng))

    async def _body(self, request: Request, limit: int | None = None) -> bytes:
        most = self._max_body_bytes if limit is None else min(limit, self._max_body_bytes)
        return await read_body(request, most, drain=self._gateway.drain)

    # -- access ----------------------------------------------------------------------------

    async def _check(self, request: Request, right: Right, *names: str) -> Grant:
        """Require a permission on all named channels and return the grant."""
        grant = await self._policy.grant(request, names)
        self._policy.check(grant, right, names)
        return grant

    def _check_early(self, request: Request) -> None:
        """Reject missing or invalid credentials before reading the body, when possible."""
        try:
            self._access.grant_now(request.scope, None)
        except NoCredentials:
            # The channels are in the body, and an anonymous namespace needs no credentials.
            if not self._gateway.namespaces.any_anonymous:
                raise

    async def _check_admin(self, request: Request) -> None:
        self._policy.check_admin(await self._policy.grant(request))

    async def _ticket(self, request: Request) -> Response:
        self._check_early(request)
        requested = parse_ticket(
            await self._body(request, _TICKET_BYTES), max_channels=self._admission.max_channels
        )
        names = requested.channels
        grant = await self._check(request, "subscribe", *names)
        return json_response(TicketAnswer(*self._access.make_ticket(grant, names, requested.ttl)))

    # -- streams ---------------------------------------------------------------------------

    async def _stream(self, request: Request) -> Response:
        requested = self._admission.parse(request)
        return await self._admit(request, requested)

    async def _post_stream(self, request: Request) -> Response:
        self._check_early(request)
        body = await self._body(request)
        requested = parse_stream_body(
            body, raw_cursor_of(request), max_channels=self._admission.max_channels
        )
        return await self._admit(request, requested)

    async def _admit(self, request: Request, requested: StreamRequest) -> Response:
        grant = await self._policy.grant(request, requested.channels)
        response = self._admission.admit(request, requested, grant)
        if (deferred := request.scope.get(DEFERRED_STREAM)) is None:
            return response
        deferred.append(response)
        return _NoResponse()

    # -- publishing ------------------------------------------------------------------------

    async def _publish(self, request: Request) -> Response:
        try:
            results = await self._store_events(request)
        except BrokerUnavailable as error:
            return shorten_retry(self._broker_unavailable(str(error)))
        except AccessDenied as denied:
            # A sleeping node needs the broker to check credentials.
            if not isinstance(denied.__cause__, BrokerUnavailable):
                raise
            return shorten_retry(denial_response(denied, request.scope, form="status"))
        except BodyInterrupted as error:
            return shorten_retry(body_error_response(error))
        return self.build_publish_response(results)

    async def _store_events(self, request: Request) -> Sequence[PublishResult | PublishError]:
        # Authenticate before reading the body, when possible.
        grant = self._access.grant_now(request.scope, None)
        gateway = self._gateway
        items = parse_publish(await read_body(request, self._max_body_bytes, drain=gateway.drain))
        if grant is None:
            # Authorization needs I/O, and its decision can depend on the channels.
            names = list(dict.fromkeys(name for item in items for name in item.targets))
            grant = await self._policy.grant(request, names)
        requests = self._encode(items)
        if EVERYTHING in grant.publish:
            return await self._store(requests)
        if any(map(reauthorizes, requests)):  # a chat's members must not end each other's streams
            problem = f"{REAUTHORIZE} in meta needs permission to publish to {EVERYTHING}"
            raise AccessDenied(403, "access_denied", problem)
        return await self._publish_granted(grant, requests)

    async def _store(self, requests: list[PublishRequest]) -> list[PublishResult | PublishError]:
        try:
            return await self._gateway.publish_encoded(requests)
        except BrokerUnavailable as error:
            if any(self._may_readers_publish(event.channel) for event in requests):
                raise BrokerUnavailable(self._outages.describe(error)) from error
            raise

    def _may_readers_publish(self, channel: str) -> bool:
        return self._gateway.namespaces.of(channel).publish_from_client

    def prepare_publish(self, scope: Scope, body: bytes) -> PublishRequest | None:
        """Return a publish request's only event, if it is valid and permitted without a wait.

        This has no effect, so the endpoint can take every other request, and report its errors.
        """
        if len(body) > _SINGLE_EVENT_BYTES or len(body) > self._max_body_bytes:
            return None
        try:
            grant = self._access.grant_now(scope, None)
            if grant is None:
                return None
            items = parse_publish(body)
            if len(items) != 1 or items[0].channel is None:
                return None
            (event,) = self._encode(items)
        except Exception:  # noqa: BLE001 - the endpoint raises it again, and responds
            return None
        if EVERYTHING in grant.publish:
            return event
        if reauthorizes(event) or not self._policy.may(grant, "publish", event.channel):
            return None
        return event

    def build_publish_response(self, results: Sequence[PublishResult | PublishError]) -> Response:
        """Return each event's result, or a 503 if the broker was unavailable for all of them."""
        if any(map(_is_unavailable, results)):
            results = [*map(self._mask_outage, results)]
        first = results[0] if results else None
        if isinstance(first, PublishError) and all(map(_is_unavailable, results)):
            return shorten_retry(self._broker_unavailable(first.error))
        return json_response(PublishAnswer([*map(outcome, results)]))

    def _mask_outage(self, result: PublishResult | PublishError) -> PublishResult | PublishError:
        if _is_unavailable(result) and self._may_readers_publish(result.channel):
            return msgspec.structs.replace(result, error=self._outages.describe(result.error))
        return result

    def _encode(self, items: Sequence[PublishBody]) -> list[PublishRequest]:
        namespaces = self._gateway.namespaces
        now_ms = self._gateway.node.now_ms()
        limit = self._max_event_bytes
        requests: list[PublishRequest] = []
        for number, item in enumerate(items):
            try:
                if item.channel is not None:
                    requests.append(encode_request(item, item.channel, namespaces, now_ms, limit))
                else:
                    requests += encode_event(
                        item,
                        namespaces,
                        now_ms=now_ms,
                        max_event_bytes=limit,
                        channels=item.channels,
                    )
                if item.type in _PRESENCE_TYPES:
                    self._check_presence_type(item)
            except (InvalidEvent, InvalidChannelName) as bad:
                where = f"event {number}: " if len(items) > 1 else ""
                if isinstance(bad, InvalidEvent):
                    raise BadInput(bad.code, f"{where}{bad.problem}") from None
                raise BadInput("invalid_channel", f"{where}{bad}") from None
        size = sum([len(event.payload) for event in requests]) if len(requests) > 1 else 0
        if size > self._max_publish_bytes:
            # An event for many channels is stored once for each of them.
            raise BadInput(
                "event_too_large",
                f"one request can publish at most {self._max_publish_bytes} bytes over all its "
                f"channels, not {size}",
            )
        return requests

    def _check_presence_type(self, item: PublishBody) -> None:
        if any(self._gateway.namespaces.of(name).join_leave for name in item.targets):
            raise InvalidEvent(
                "invalid_event_type",
                f"{item.type} is reserved where join_leave is on; use another type",
            )

    async def _publish_granted(
        self, grant: Grant, requests: list[PublishRequest]
    ) -> list[PublishResult | PublishError]:
        """Publish the permitted requests and return one result per request, in order."""
        denied = self._policy.denied(grant, "publish", {event.channel for event in requests})
        if not denied:
            return await self._store(requests)
        allowed = [event for event in requests if event.channel not in denied]
        results = iter(await self._store(allowed) if allowed else ())
        error = "no permission to publish to this channel"
        return [
            PublishError(channel=event.channel, code="access_denied", error=error)
            if event.channel in denied
            else next(results)
            for event in requests
        ]

    # -- channels --------------------------------------------------------------------------

    async def _authorize_read(self, request: Request, *, unfiltered: bool = False) -> str:
        """Authorize reading the path's channel. ``unfiltered`` rejects tag-restricted grants."""
        name = checked_name(request.path_params["channel"])
        grant = await self._check(request, "subscribe", name)
        if unfiltered:
            self._policy.check_unfiltered(grant, name)
        return self._check_namespace(name)

    async def _authorize_write(self, request: Request) -> str:
        """Authorize modifying the path's channel. ``publish_from_client`` is not sufficient."""
        name = checked_name(request.path_params["channel"])
        if not (await self._policy.grant(request, (name,))).allows("publish", name):
            error = f"no permission to publish to {name}"
            raise AccessDenied(403, "access_denied", error)
        return self._check_namespace(name)

    def _check_namespace(self, name: str) -> str:
        # After authorization, so that unauthorized clients cannot probe for namespaces.
        self._gateway.namespaces.of(name)
        return name

    async def _channels(self, request: Request) -> Response:
        await self._check_admin(request)
        return json_response(await self._gateway.cluster.channels())

    async def _channel(self, request: Request) -> Response:
        return json_response(await self._gateway.channel(await self._authorize_read(request)))

    async def _presence(self, request: Request) -> Response:
        name = checked_name(request.path_params["channel"])
        await self._check(request, "presence", name)
        after, limit = parse_presence_query(request.query_params)
        try:
            return json_response(await self._gateway.presence(name, after=after, limit=limit))
        except ConfigError as error:
            return error_response(404, "presence_disabled", str(error))

    async def _history(self, request: Request) -> Response:
        name = await self._authorize_read(request, unfiltered=True)
        after, limit = parse_history_query(request.query_params)
        page = await self._gateway.history(name, after=after, limit=limit)
        frames = build_frames(name, "", page.publications)
        return json_response(
            {
                "events": [msgspec.Raw(frame.envelope) for frame in frames],
                "epoch": page.head.epoch,
                "position": page.head.position,
                "complete": page.complete,
            }
        )

    async def _remove_history(self, request: Request) -> Response:
        name = await self._authorize_write(request)
        head = await self._gateway.remove_history(name)
        return json_response(RemovedAnswer(name, head.epoch, head.position))

    async def _put_snapshot(self, request: Request) -> Response:
        name = await self._authorize_write(request)
        given = parse_snapshot(await self._body(request))
        stored = await self._gateway.put_snapshot(name, given.state, given.position)
        cursor = channel_cursor(name, stored.epoch, stored.position)
        return json_response(StoredAnswer(stored.position, stored.epoch, cursor))

    async def _get_snapshot(self, request: Request) -> Response:
        name = await self._authorize_read(request, unfiltered=True)
        try:
            async with asyncio.timeout(_SNAPSHOT_SECONDS):
                snapshot = await self._gateway.get_snapshot(name)
                if snapshot and await precedes_gap(self._gateway.node.broker, name, snapshot):
                    # A client would resume from it, reach the gap and load it again.
                    error = f"the snapshot of {name} is older than a lost event; store a new one"
                    return error_response(404, "snapshot_not_found", error)
        except BrokerUnavailable:
            raise
        except TimeoutError:
            _log.warning("channel %s: fetching the snapshot timed out", name)
            error = "fetching the snapshot timed out; retry later"
            return error_response(503, "snapshot_timeout", error, retry_after(self._rng))
        except Exception:  # noqa: BLE001 - the provider is application code
            _log.exception("channel %s: cannot fetch the snapshot", name)
            error = "the snapshot provider failed; see the server's log"
            return error_response(500, "snapshot_failed", error)
        if snapshot is None:
            return error_response(404, "snapshot_not_found", f"the channel {name} has no snapshot")
        return json_response(
            {
                "state": msgspec.Raw(snapshot.state),
                "position": snapshot.position,
                "epoch": snapshot.epoch,
                "cursor": channel_cursor(name, snapshot.epoch, snapshot.position),
            }
        )

    async def _openapi(self, request: Request) -> Response:
        await self._policy.grant(request)  # Any valid credentials suffice.
        return json_response(document(server=request.scope.get("root_path") or "/"))


def _is_unavailable(result: PublishResult | PublishError) -> TypeGuard[PublishError]:
    return isinstance(result, PublishError) and result.code == "broker_unavailable"
