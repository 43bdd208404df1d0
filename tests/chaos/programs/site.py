"""A FastAPI application with `Live`, under stock uvicorn, with the routes that the checker uses."""

import asyncio
import os
import sys
from typing import Annotated

import uvicorn
from fastapi import Body, FastAPI, HTTPException, Request

from tests.chaos.programs.application import MAX_EVENT_BYTES, sleep_early
from tests.chaos.programs.defects import apply_defect
from tests.chaos.programs.memberships import log_in
from tests.chaos.programs.writer import Writer
from tidegate.errors import BrokerUnavailable


def create_app(url, broker=None):
    app = FastAPI()
    writer = Writer(url, os.environ["CHAOS_CONFIG"], broker=broker, max_event_bytes=MAX_EVENT_BYTES)

    @writer.live.channels(app, "/v1/stream")
    async def channels(request: Request):
        if member := request.query_params.get("member"):
            return await asyncio.to_thread(log_in, writer.engine, int(member))
        return request.query_params.getlist("channel")

    @app.post("/v1/publish")
    async def publish(event: Annotated[dict, Body()]):
        try:
            await writer.live.gateway.publish(event["channel"], event["type"], event["data"])
        except BrokerUnavailable:
            raise HTTPException(503) from None

    @app.post("/commit")
    def commit(channel: str, api: str, event_id: str | None = None):
        shape = "single" if event_id else None
        return writer.commit([channel], api=api, shape=shape, event_id=event_id)

    @app.post("/download")
    def download():
        writer.download_database()

    return app


if __name__ == "__main__":
    sleep_early()
    with apply_defect():
        options = {"access_log": False, "timeout_graceful_shutdown": 1}
        uvicorn.run(create_app(sys.argv[1], *sys.argv[3:]), port=int(sys.argv[2]), **options)
