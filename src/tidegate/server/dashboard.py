"""The dashboard's routes and its stream of cluster statistics."""

from __future__ import annotations

import asyncio
import logging
import time
from bisect import bisect_left
from collections import Counter
from contextlib import asynccontextmanager
from itertools import accumulate
from typing import TYPE_CHECKING, Any, Final

from starlette.routing import Route, Router

from tidegate.channel import Channel
from tidegate.errors import AccessDenied, BrokerUnavailable
from tidegate.gateway.access.policy import AccessPolicy, denial_response
from tidegate.gateway.cluster.stats import TOP_CHANNELS
from tidegate.gateway.streams.registry import DASHBOARD_CHANNELS
from tidegate.server.event_routes import build_event_routes
from tidegate.server.health_report import list_faults
from tidegate.stream import EventStream
from tidegate.stream.deliveries import DELIVERY_SECONDS
from tidegate.stream.responses import json_response
from tidegate.web import build_client_routes, build_page_routes

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from starlette.requests import Request
    from starlette.responses import Response
    from starlette.types import Receive, Scope, Send

    from tidegate.events import EventBus
    from tidegate.gateway import Gateway
    from tidegate.gateway.access.access import Access
    from tidegate.gateway.cluster.stats import NodeStats

__all__ = ["Dashboard"]

_log = logging.getLogger("tidegate.server")

_INTERVAL: Final = 2.0
_SUBSCRIBE_DELAY: Final = 0.1


class Dashboard:
    """Samples the cluster once for all open dashboards, and only while there are any.

    Mounted in an application in place of its gateway, it serves the gateway's routes too.

    Args:
        gateway: the gateway to show.
        access: decides who is an admin; by default the gateway's.
        bus: the bus whose outbox and dead letters it shows, such as ``live.bus``.
    """

    def __init__(
        self, gateway: Gateway, access: Access | None = None, *, bus: EventBus | None = None
    ) -> None:
        access = access or gateway.access
        self._gateway = gateway
        self._policy = AccessPolicy(access, gateway.namespaces)
        self._samples = Channel("dashboard", ring_size=1)
        self._requested = False
        self._sampler: asyncio.Task[None] | None = None
        self.routes = [
            *build_client_routes(),
            *build_page_routes(),
            *([] if bus is None else build_event_routes(bus, access, gateway)),
            Route("/dashboard/login-hint", self._login_hint, methods=["GET"]),
            Route("/v1/dashboard/stream", self._stream, methods=["GET"]),
        ]
        self._router = Router(self.routes, redirect_slashes=False, default=gateway)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle an HTTP request. The gateway must be running."""
        await self._router(scope, receive, send)

    @asynccontextmanager
    async def run(self) -> AsyncIterator[None]:
        """Stop the sampler at the end of the block. Otherwise it ends with the last stream."""
        try:
            yield
        finally:
            if self._sampler is not None and self._sampler.cancel():
                await asyncio.wait([self._sampler])

    async def _login_hint(self, request: Request) -> Response:
        """Let the page skip a request that would get a 401, which browsers log as an error."""
        required = False
        try:
            self._policy.grant_now(request.scope)
        except AccessDenied:
            # The guard does not check the server's own token and cookie on public paths.
            required = not {"authorization", "cookie"} & set(request.headers)
        return json_response({"required": required})

    async def _stream(self, request: Request) -> Response:
        try:
            grant = await self._policy.grant(request, ())
            self._policy.check_admin(grant)
        except AccessDenied as denied:
            return denial_response(denied, request.scope, form="status")
        self._requested = True
        if self._sampler is None or self._sampler.done():
            self._sampler = asyncio.create_task(self._sample(), name="dashboard sampler")
        return EventStream(
            self._samples,
            request,
            per_process=True,  # each worker samples the whole cluster
            retry_ms=1000,
            drain=self._gateway.drain,
            expires=grant.expires,
            # Registering the stream lets a revocation close it.
            place=self._gateway.place_of(request, grant, DASHBOARD_CHANNELS),
        )

    async def _sample(self) -> None:
        await asyncio.sleep(_SUBSCRIBE_DELAY)
        previous: dict[str, NodeStats] = {}
        faults: list[dict[str, str]] = []
        while self._requested or self._samples.statistics().subscribers:
            self._requested = False
            nodes: list[NodeStats] = []
            try:
                nodes, unreachable = await self._gateway.cluster.stats()
                self._samples.publish("sample", _summarize(nodes, previous, unreachable))
                previous = {node.id: node for node in nodes}
            except BrokerUnavailable:
                self._samples.publish("sample_failed", "The broker is unavailable.")
            except Exception:  # noqa: BLE001 - the sampler must keep running
                _log.exception("the dashboard could not sample the cluster")
                self._samples.publish("sample_failed", "Sampling failed; see the server log.")
            # One more event after the last fault clears the list.
            if (current := list_faults(self._gateway, nodes)) or faults:
                self._samples.publish("faults", current)
            faults = current
            await asyncio.sleep(_INTERVAL)


def _summarize(
    nodes: list[NodeStats], previous: dict[str, NodeStats], unreachable: list[str]
) -> dict[str, Any]:
    """Build a sample. Rates are computed per node, so that a restart causes no spike."""
    rows = []
    channels: Counter[str] = Counter()
    latency = [0] * (len(DELIVERY_SECONDS) + 1)
    for node in sorted(nodes, key=lambda node: (node.name, node.id)):
        channels.update(node.top_channels)
        rates = None
        if (before := previous.get(node.id)) is not None:
            seconds = node.clock - before.clock
            rates = {key: (n - before.totals[key]) / seconds for key, n in node.totals.items()}
            buckets = zip(latency, node.latency, before.latency, strict=True)
            latency = [total + new - old for total, new, old in buckets]
        if node.draining:
            state = "draining"
        elif not node.healthy:
            state = "unhealthy"
        elif node.faults:
            state = "degraded"
        else:
            state = "ready"
        fields = ("id", "name", "since", "streams", "channels", "totals")
        rows.append({key: getattr(node, key) for key in fields} | {"state": state, "rates": rates})
    return {
        "time": time.time(),
        "nodes": rows,
        "unreachable": unreachable,
        "channels": channels.most_common(TOP_CHANNELS),
        "latency": {"p50": _quantile_ms(latency, 0.5), "p99": _quantile_ms(latency, 0.99)},
    }


def _quantile_ms(buckets: list[int], quantile: float) -> float | None:
    """Interpolate within a bucket, like Prometheus's ``histogram_quantile``."""
    cumulative = list(accumulate(buckets))
    if not (rank := quantile * cumulative[-1]):
        return None
    index = bisect_left(cumulative, rank)
    low, high = (0.0, *DELIVERY_SECONDS, DELIVERY_SECONDS[-1])[index : index + 2]
    return 1000 * (high - (high - low) * (cumulative[index] - rank) / buckets[index])
