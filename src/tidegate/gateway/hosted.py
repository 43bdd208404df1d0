"""`HostedGateway`: a gateway that `Live` or the Django app starts and stops."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from tidegate.gateway.gateway import Gateway

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from tidegate.metrics import Metrics, Readings


class HostedGateway(Gateway):
    """Its `Runs` start on first use and end before it stops, in any order of the lifespans.

    Attributes:
        start_host: starts the gateway unless it is running. Raises `TidegateError`.
        host_readings: the host's own metrics.
        run_closers: closes each `Runs` that is in use. ``None`` while none may start.
    """

    def __init__(
        self,
        *args: Any,
        start_host: Callable[[], Awaitable[None]],
        host_readings: Readings,
        **options: Any,
    ) -> None:
        super().__init__(*args, **options)
        self.node.announces_audiences = True
        self.start_host, self.host_readings = start_host, host_readings
        self.run_closers: set[Callable[[], Awaitable[None]]] | None = None

    def metrics(self, *others: Readings) -> Metrics:
        """Create a Prometheus collector that also has the host's metrics."""
        return super().metrics(self.host_readings, *others)

    async def close_runs(self) -> None:
        """Refuse new runs, and give those in progress their ``shutdown_timeout``."""
        closers, self.run_closers = self.run_closers or (), None
        await asyncio.gather(*(close() for close in closers))
