"""Opens SQLite brokers, in this process and in others."""

import os
import subprocess
import sys
from contextlib import asynccontextmanager

from tests.gateway.brokers.model import Collector
from tests.support.servers import SOURCE
from tidegate.gateway.brokers.sqlite import SqliteBroker

NOW = 1_790_000_000.0


@asynccontextmanager
async def opened(path, sink=None, **options):
    broker = SqliteBroker(path, **options)
    await broker.start(sink or Collector())
    try:
        yield broker
    finally:
        await broker.stop()


async def positions(broker, channel="a"):
    found = []
    while True:
        page = await broker.history(channel, after=found[-1] if found else None)
        found += [p.position for p in page.publications]
        if page.complete:
            return found


def spawn(code, *args):
    return subprocess.Popen(
        [sys.executable, "-c", code, *map(str, args)],
        stdout=subprocess.PIPE,
        text=True,
        cwd=SOURCE.parent,
        env={**os.environ, "PYTHONPATH": os.pathsep.join([str(SOURCE), str(SOURCE.parent)])},
    )
