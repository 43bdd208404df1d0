"""Stores the single publishes of one event loop iteration with one call to the broker.

Most of a single publish's CPU time goes to its task and to the coroutines between the route and the
broker. A batch pays for those once. It waits for no timer: its first request creates the task,
which starts once the loop has read the other sockets that are ready.

Each request is still authorized, validated and answered on its own.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.base import build_error
from tidegate.gateway.brokers.features import read_hint
from tidegate.gateway.publish.publishing import TURN_EVENTS
from tidegate.stream.responses import INTERNAL, error_response, interrupted_response

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from starlette.responses import Response
    from starlette.types import Scope

    from tidegate.gateway.brokers.base import PublishError, PublishRequest, PublishResult
    from tidegate.gateway.http.routes import GatewayRoutes
    from tidegate.gateway.service import GatewayService

    Respond = Callable[[Response], None]


_log = logging.getLogger("tidegate.server")

_MAX_EVENTS: Final = TURN_EVENTS
"""`publish_all` sends more in consecutive chunks, each of which could wait for its own timeout."""


@dataclass(slots=True)
class _Batch:
    """Events, and at the same indexes the functions that answer their requests."""

    events: list[PublishRequest] = field(default_factory=list)
    responders: list[Respond] = field(default_factory=list)


class PublishBatches:
    """Combines requests to ``POST /v1/publish``, if the broker sets ``combines_publishes``."""

    def __init__(self, gateway: GatewayService, routes: GatewayRoutes) -> None:
        self._gateway = gateway
        self._routes = routes
        self._is_enabled = read_hint(gateway.node.broker, "combines_publishes", default=False)
        # The batch that takes further requests, until it is full or its task starts.
        self._open: _Batch | None = None

    def add(
        self, scope: Scope, body: bytes, respond: Respond, tasks: set[asyncio.Task[Any]]
    ) -> bool:
        """Take a request, or return false without any effect if it needs the endpoint.

        Args:
            scope: the request's scope.
            body: its complete body.
            respond: called once with the response, after this call has returned.
            tasks: the tasks that a shutdown waits for, and cancels after its timeout.
        """
        if not self._is_enabled:
            return False
        event = self._routes.prepare_publish(scope, body)
        if event is None:
            return False
        batch = self._open
        if batch is None or len(batch.events) == _MAX_EVENTS:
            batch = self._open = _Batch()
            # Bypass the loop's task factory: an eager one would store the batch while it is empty.
            task = asyncio.Task(self._store(batch))
            tasks.add(task)
            task.add_done_callback(partial(self._finish, batch, tasks))
        batch.events.append(event)
        batch.responders.append(respond)
        return True

    async def _store(self, batch: _Batch) -> None:
        self._close(batch)
        try:
            results = await self._gateway.publish_encoded(batch.events)
        except BrokerUnavailable as error:
            results = [build_error(event, str(error), certain=False) for event in batch.events]
        except Exception:  # noqa: BLE001 - as Starlette and uvicorn do
            _log.exception("publishing %d events failed", len(batch.events))
            results = []  # A request without a result gets a 500.
        for index, respond in enumerate(batch.responders):
            respond(self._build_response(results, index))

    def _build_response(
        self, results: Sequence[PublishResult | PublishError], index: int
    ) -> Response:
        """Return one request's response. A fault in it must not leave the others unanswered."""
        if index < len(results):
            try:
                return self._routes.build_publish_response([results[index]])
            except Exception:  # noqa: BLE001 - as Starlette and uvicorn do
                _log.exception("the broker's result of a publish is invalid")
        return error_response(500, "internal", INTERNAL)

    def _finish(
        self, batch: _Batch, tasks: set[asyncio.Task[Any]], task: asyncio.Task[None]
    ) -> None:
        """Answer an interrupted batch. `_store` cannot, if it is cancelled before it starts."""
        tasks.discard(task)
        if task.cancelled():
            self._close(batch)
            for respond in batch.responders:
                _log.warning("shutdown interrupted a request")
                respond(interrupted_response())

    def _close(self, batch: _Batch) -> None:
        if self._open is batch:
            self._open = None
