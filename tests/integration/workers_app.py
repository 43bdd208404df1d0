"""An application with a mounted gateway, for uvicorn and gunicorn workers."""

import os
from contextlib import asynccontextmanager

from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Mount, Route

from tidegate.gateway import Gateway

gateway = Gateway(os.environ["TEST_BROKER"], allow_unauthenticated=True, drain_seconds=0)


@asynccontextmanager
async def lifespan(_):
    async with gateway:
        yield


async def pid(_):
    return JSONResponse(os.getpid())


app = Starlette(routes=[Route("/healthz", pid), Mount("/", gateway)], lifespan=lifespan)
