"""The application of ``tidegate serve --dev`` under uvicorn as it is: streams go through ASGI."""

from __future__ import annotations

import uvicorn

from bench.streams.servers.queues import port_argument
from tidegate.config import load_config
from tidegate.server import ServerSettings, create_app

if __name__ == "__main__":
    port = port_argument()
    # The environment, as `tidegate serve` reads it.
    settings = ServerSettings.from_config(load_config(None), port=port, dev=True)
    uvicorn.run(
        create_app(settings),
        port=port,
        loop="uvloop",
        http="httptools",
        access_log=False,
        log_level="warning",
    )
