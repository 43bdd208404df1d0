"""`Sessions`: the session registry as an ASGI application."""

from __future__ import annotations

import random
import time
import uuid
from typing import TYPE_CHECKING, Final

from tidegate.channel import history_budget
from tidegate.sessions.registry import SessionDiagnosticCallback, SessionRegistry, SnapshotProvider
from tidegate.sessions.routes import Authorize, SessionRoutes, StreamOptions
from tidegate.stream import Drain

if TYPE_CHECKING:
    import builtins
    from collections.abc import Callable, Sequence

    from starlette.requests import Request
    from starlette.routing import Route
    from starlette.types import Receive, Scope, Send

    from tidegate.stream.responses import RefusalForm

__all__ = ["Sessions"]

_MIB: Final = 1024 * 1024


class Sessions(SessionRegistry):
    """Named channels over HTTP, made on demand and swept away when idle.

    Enter it in your application's lifespan, and mount it as an ASGI app or add its
    ``routes`` to yours. Leaving it ends all streams, stops all runs and closes all
    channels. All of it belongs to one event loop, and all sessions live in this process.
    It can be entered again afterwards, and then starts empty.

    Args:
        authorize: called with each request, sync or async. A false result gives 403.
        allow_unauthenticated: suppress the warning about a missing `authorize`, for applications
            that protect the routes themselves.
        max_sessions: sessions at one time.
        idle_seconds: after how long without a subscriber, a publish or a live run a
            session is ended; ``None``: never.
        ring_size: see `Channel`; so are ``max_ring_bytes``, ``max_subscribers``,
            ``max_queued``, ``max_queued_bytes`` and ``replay_budget_bytes``.
        on_diagnostic: called with a session's id, and then as `Channel` does it; without
            one, each report is a line in the log: what concerns one slow client for debugging
            only, since `readings` counts them.
        snapshot: computes a session's state for a client that lost events; plain or
            async. It goes before the stored snapshot unless it returns ``None``.
        features: what ``GET /capabilities`` names besides its own: what is served beside these.
        max_body_bytes: how large a request's body may be.
        heartbeat: see `EventStream`; so are ``retry_ms``, ``write_timeout``, ``max_age`` and
            ``refusal``.
        stream_options: returns what else `EventStream` is to be given for a request, and for the
            session of an id.
        visible: tells whether ``GET /session`` names a session to who sent the request; by
            default all are named.
        drain: what ends the streams when the process is to stop; by default one of its
            own, which it enters and leaves with itself.
        clock: a monotonic time in seconds, to measure idleness.
        rng: draws from [0, 1), for jitter.
        new_id: makes the ids of sessions that are created without one.
    """

    def __init__(
        self,
        *,
        authorize: Authorize | None = None,
        allow_unauthenticated: bool = False,
        max_sessions: int = 1000,
        idle_seconds: float | None = 1800,
        ring_size: int = 8000,
        max_ring_bytes: int | None = 64 * _MIB,
        max_subscribers: int = 64,
        max_queued: int = 256,
        max_queued_bytes: int = 2 * _MIB,
        replay_budget_bytes: int = 8 * _MIB,
        on_diagnostic: SessionDiagnosticCallback | None = None,
        snapshot: SnapshotProvider | None = None,
        features: Sequence[str] = (),
        max_body_bytes: int = _MIB,
        heartbeat: float = 15.0,
        retry_ms: int = 3000,
        write_timeout: float = 30.0,
        max_age: float | None = None,
        refusal: RefusalForm = "auto",
        stream_options: StreamOptions | None = None,
        visible: Callable[[Request, str], bool] | None = None,
        drain: Drain | None = None,
        clock: Callable[[], float] = time.monotonic,
        rng: Callable[[], float] = random.random,
        new_id: Callable[[], str] = lambda: uuid.uuid4().hex,
    ) -> None:
        super().__init__(
            max_sessions=max_sessions,
            idle_seconds=idle_seconds,
            channel_options={
                "ring_size": ring_size,
                "max_ring_bytes": max_ring_bytes,
                "budget": history_budget,
                "max_subscribers": max_subscribers,
                "max_queued": max_queued,
                "max_queued_bytes": max_queued_bytes,
                "replay_budget_bytes": replay_budget_bytes,
            },
            on_diagnostic=on_diagnostic,
            snapshot=snapshot,
            drain=Drain(retry_ms=retry_ms, rng=rng) if drain is None else drain,
            owns_drain=drain is None,
            clock=clock,
            new_id=new_id,
        )
        self._http = SessionRoutes(
            self,
            authorize=authorize,
            allow_unauthenticated=allow_unauthenticated,
            features=features,
            visible=visible,
            max_body_bytes=max_body_bytes,
            stream_options={
                "max_queued": None,
                "heartbeat": heartbeat,
                "retry_ms": retry_ms,
                "write_timeout": write_timeout,
                "max_age": max_age,
                "refusal": refusal,
                "rng": rng,
            },
            options_of=stream_options,
            rng=rng,
        )

    @property
    def routes(self) -> builtins.list[Route]:
        """The routes, to be put among an application's own."""
        return self._http.routes

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request: the ASGI face, for mounting."""
        await self._http(scope, receive, send)
