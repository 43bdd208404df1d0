"""Decide whether a client may open a stream, and build its response."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Any

import msgspec
from starlette.datastructures import QueryParams

from tidegate.errors import (
    AccessDenied,
    StreamDenied,
)
from tidegate.gateway.access.policy import AccessPolicy
from tidegate.gateway.http.payloads import (
    parse_stream_query,
)
from tidegate.gateway.node.node import STANDING_BY
from tidegate.gateway.streams.registry import OpenStream
from tidegate.gateway.streams.source import denial
from tidegate.stream import EventStream
from tidegate.stream.cursor import given_cursor, read_query_cursor
from tidegate.stream.event_stream import SHORT_QUERY
from tidegate.stream.opening import OpeningDenied, OpeningRefused
from tidegate.stream.requests import BadInput, raw_header
from tidegate.stream.responses import refuse

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from tidegate.gateway.access.grant import Grant
    from tidegate.gateway.service import GatewayService
    from tidegate.gateway.streams.addresses import Proxies
    from tidegate.gateway.subscription.stream_request import StreamRequest


class StreamAdmission:
    """Admits streams for ``GET``, ``HEAD``, ``POST`` and the server's fast path.

    Attributes:
        stream_options: passed to every `EventStream`.
    """

    def __init__(
        self,
        gateway: GatewayService,
        *,
        proxies: Proxies,
        max_channels: int,
        stream_options: dict[str, Any],
    ) -> None:
        self._gateway = gateway
        self._proxies = proxies
        self.policy = AccessPolicy(gateway.access, gateway.namespaces)
        self.max_channels = max_channels
        self.stream_options = stream_options
        # Clients of one page send the same query, so it is parsed once.
        self._parse_cached = lru_cache(maxsize=1024)(self._parse_query)

    def admit(self, request: Request, requested: StreamRequest, grant: Grant) -> Response:
        """Apply the grant and return the stream, or a refusal for ``HEAD``.

        Nothing is reserved or subscribed until the response is opened.

        Raises:
            AccessDenied: the requested tags conflict with the grant's.
            OpeningDenied: all channels are denied.
        """
        requested = self.policy.restrict_stream(requested, grant)
        names = self._gateway.namespaces.unknown(requested.channels)
        unknown = dict.fromkeys(names, "unknown_namespace") if names else {}
        if tuple(names) == requested.channels:  # all are unknown, or the grant has left none
            # Checked before opening the stream, so that HEAD gets the same status.
            raise denial(StreamDenied({**(requested.denied or {}), **unknown}))
        if request.scope["method"] == "HEAD" and not self._gateway.drain.draining:
            refusal = self._predict_refusal(requested, unknown)
            if refusal is not None:
                return self._refuse(request, refusal)
        source = self._gateway.subscription_of(requested, knows_cursor=True)
        place = source.place = self.create_slot(request, grant, requested.channels)
        return EventStream(
            source, request, place=place, expires=grant.expires, **self.stream_options
        )

    def try_admit(self, request: Request) -> EventStream | None:
        """Return the stream, or ``None`` if the request is rejected or authorization needs I/O."""
        try:
            requested = self.parse(request)
            grant = self.policy.grant_now(request.scope, requested.channels)
            response = None if grant is None else self.admit(request, requested, grant)
        except BadInput, OpeningDenied, AccessDenied:
            return None
        return response if isinstance(response, EventStream) else None

    def parse(self, request: Request) -> StreamRequest:
        """Parse the query and ``Last-Event-ID``, or raise `BadInput`."""
        raw: bytes = request.scope["query_string"]
        # Long queries rarely repeat, so they bypass the cache.
        requested = (
            self._parse_cached if len(raw) <= SHORT_QUERY else self._parse_cached.__wrapped__
        )(raw)
        header = raw_header(request.scope, b"last-event-id")
        # An empty header is treated as absent.
        return (
            msgspec.structs.replace(requested, cursor=given_cursor(header, None))
            if header
            else requested
        )

    def _parse_query(self, raw: bytes) -> StreamRequest:
        query = QueryParams(raw)
        return parse_stream_query(
            query, read_query_cursor(query.multi_items()), max_channels=self.max_channels
        )

    def create_slot(self, request: Request, grant: Grant, channels: tuple[str, ...]) -> OpenStream:
        """Create the registry entry that counts a stream against its client's limits."""
        scope = request.scope
        client = scope.get("client")
        forwarded = [value for name, value in scope["headers"] if name == b"x-forwarded-for"]
        address = self._proxies.client(None if client is None else client[0], forwarded)
        return OpenStream(self._gateway.open_streams, grant, address, channels)

    def _predict_refusal(
        self, requested: StreamRequest, denied: dict[str, str]
    ) -> OpeningRefused | None:
        """Predict from local state whether ``GET`` would be temporarily refused, for ``HEAD``.

        Channels at their subscriber limit are added to ``denied``.

        Raises:
            OpeningDenied: all channels are denied.
        """
        node = self._gateway.node
        if node.standby is not None:
            return OpeningRefused("broker_unavailable", STANDING_BY)
        here = {channel.name: channel for channel in node.channels()}
        for name in requested.channels:
            limit = None if name in denied else self._gateway.namespaces.of(name).max_subscribers
            if limit is not None and name in here and here[name].streams >= limit:
                denied[name] = "subscriber_limit"
        wanted = [name for name in requested.channels if name not in denied]
        if not wanted:
            error = denial(StreamDenied(denied))
            if isinstance(error, OpeningDenied):
                raise error
            return error
        # A live stream of already subscribed channels needs no broker call.
        needs_broker = (
            requested.tail is not None
            or requested.from_beginning
            or any(n not in here for n in wanted)
        )
        if needs_broker and not node.available:
            return OpeningRefused("broker_unavailable", "the broker is unavailable")
        return None

    def _refuse(self, request: Request, refusal: OpeningRefused) -> Response:
        options = self.stream_options
        return refuse(
            request.scope,
            refusal.kind,
            refusal.error,
            form=options["refusal"],
            rng=options["rng"],
            clock=options["clock"],
        )
