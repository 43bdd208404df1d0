"""The gunicorn worker class: ``gunicorn app:app -k tidegate.stream.GunicornWorker``."""

from __future__ import annotations

from typing import Any

from uvicorn_worker import UvicornWorker

from tidegate.stream._uvicorn.protocol import DetachProtocol


class GunicornWorker(UvicornWorker):  # type: ignore[misc]
    """A uvicorn worker that detaches streams.

    Detached streams use less memory, and at ``--max-requests`` the server does not wait for them.
    """

    CONFIG_KWARGS: dict[str, Any] = {"loop": "auto", "http": DetachProtocol}  # noqa: RUF012
