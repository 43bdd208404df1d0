"""``/metrics`` for all workers, served by whichever worker receives the scrape."""

from __future__ import annotations

import asyncio
import socket
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from prometheus_client.exposition import choose_encoder
from prometheus_client.metrics_core import GaugeMetricFamily, Metric
from prometheus_client.parser import text_string_to_metric_families
from starlette.responses import Response

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable

    from starlette.requests import Request

    from tidegate.metrics import Metrics


_TIMEOUT: Final = 3.0
_SEND_BUFFER: Final = 256 * 1024


class WorkerMetrics:
    """Collects every worker's metrics at scrape time. Create it before forking.

    Each worker reads requests from an inherited socket pair, so no port or file is needed.
    A request is a file descriptor to write the metrics to.
    """

    def __init__(self, local: Metrics, workers: int) -> None:
        self._local = local
        self._pairs = [socket.socketpair(type=socket.SOCK_DGRAM) for _ in range(workers)]
        for pair in self._pairs:
            for end in pair:
                end.setblocking(False)

    def close(self) -> None:
        """Close this process's copies of the sockets."""
        for pair in self._pairs:
            for end in pair:
                end.close()

    @asynccontextmanager
    async def serve(self, index: int) -> AsyncIterator[None]:
        """Respond to the requests for worker `index`."""
        loop = asyncio.get_running_loop()
        requests, _ = self._pairs[index]
        loop.add_reader(requests.fileno(), self._respond, requests)
        try:
            yield
        finally:
            loop.remove_reader(requests.fileno())

    async def endpoint(self, request: Request) -> Response:
        """Respond to a scrape."""
        texts = await asyncio.gather(*(_fetch(sender) for _, sender in self._pairs))
        encode, media_type = choose_encoder(",".join(request.headers.getlist("accept")))
        headers = {"content-type": media_type, "cache-control": "no-store"}
        return Response(encode(_Scrape(texts)), headers=headers)

    def _respond(self, requests: socket.socket) -> None:
        with suppress(OSError):  # the requester has timed out
            for descriptor in socket.recv_fds(requests, 1, 1)[1]:
                with socket.socket(fileno=descriptor) as reply:
                    reply.setblocking(False)
                    reply.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER)
                    reply.sendall(self._local.text()[0] + b"\0")


async def _fetch(worker: socket.socket) -> str:
    """Return one worker's metrics, or an empty string unless they arrive complete and in time."""
    body = b""
    with suppress(OSError):  # includes TimeoutError
        ours, theirs = socket.socketpair()
        with ours:
            with theirs:
                socket.send_fds(worker, [b"?"], [theirs.fileno()])
            ours.setblocking(False)
            async with asyncio.timeout(_TIMEOUT):
                while chunk := await asyncio.get_running_loop().sock_recv(ours, 65536):
                    body += chunk
    return body.rpartition(b"\0")[0].decode()


@dataclass
class _Scrape:
    """Labels samples by worker. A summed counter would drop when one worker restarts."""

    texts: list[str]

    def collect(self) -> Iterable[Metric]:
        up = GaugeMetricFamily(
            "tidegate_worker_up", "1 if the worker responded to this scrape.", labels=["worker"]
        )
        families: dict[str, Metric] = {up.name: up}
        for index, text in enumerate(self.texts):
            up.add_metric([str(index)], int(bool(text)))
            for family in text_string_to_metric_families(text):
                empty = Metric(family.name, family.documentation, family.type)
                families.setdefault(family.name, empty).samples += [
                    sample._replace(labels={**sample.labels, "worker": str(index)})
                    for sample in family.samples
                ]
        return families.values()
