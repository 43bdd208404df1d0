"""The gunicorn worker class: ``gunicorn app:app -k tidegate.stream.GunicornWorker``."""

from __future__ import annotations

import asyncio
from typing import Any

from uvicorn_worker import UvicornWorker

from tidegate.stream._uvicorn.protocol import DetachProtocol


class GunicornWorker(UvicornWorker):  # type: ignore[misc]
    """A uvicorn worker that detaches streams.

    Detached streams use less memory, and at ``--max-requests`` the server does not wait for them.
    """

    CONFIG_KWARGS: dict[str, Any] = {"loop": "auto", "http": DetachProtocol}  # noqa: RUF012

    _next_report: asyncio.TimerHandle | None = None

    async def callback_notify(self) -> None:
        """Report to gunicorn, and keep doing so for ``--graceful-timeout`` if uvicorn does not.

        uvicorn stops reporting when it stops listening. gunicorn would then abort a worker that is
        finishing its runs, after as little as half of ``--timeout``.
        """
        seconds = self.timeout + self.cfg.graceful_timeout
        self._report(until=asyncio.get_running_loop().time() + seconds)

    def _report(self, until: float) -> None:
        self.notify()
        if self._next_report is not None:
            self._next_report.cancel()
        loop = asyncio.get_running_loop()
        if self.timeout and loop.time() + self.timeout < until:
            self._next_report = loop.call_later(self.timeout, self._report, until)
