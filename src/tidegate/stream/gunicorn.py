"""The gunicorn worker class: ``gunicorn app:app -k tidegate.stream.GunicornWorker``."""

from __future__ import annotations

from typing import Any

from uvicorn_worker import UvicornWorker

from tidegate.stream._uvicorn.protocol import DetachProtocol


class GunicornWorker(UvicornWorker):  # type: ignore[misc]
    """A uvicorn worker that detaches streams.

    At ``--max-requests`` the stock worker stops accepting connections and waits for its open
    responses, which blocks until gunicorn kills it. Detached streams do not delay the restart.
    """

    CONFIG_KWARGS: dict[str, Any] = {"loop": "auto", "http": DetachProtocol}  # noqa: RUF012
