"""The jobs and options that the applications share."""

import asyncio
import random
import zlib

from tests.soak.shortened import DAY
from tidegate.events import Permanent, Retry

STEPS = 4
STREAM_LENGTH = 200  # the handled events that Redis or NATS keeps
OUTBOX = {"completed_ttl": DAY, "cleanup_interval": 10, "unclaimed_ttl": DAY, "max_retries": 3}
RETRY = Retry(attempts=7, base=0.2, cap=2)


def is_invalid(order_id):
    """One order in a hundred becomes a dead letter."""
    return zlib.crc32(order_id.encode()) % 100 == 0


def fail_sometimes(order_id):
    if is_invalid(order_id):
        raise Permanent("an invalid order")
    if random.random() < 0.08:
        raise RuntimeError("a passing fault")


async def count_steps():
    """Yield the events of a job. One job in twenty fails after them."""
    for n in range(1, STEPS + 1):
        await asyncio.sleep(0.3)
        yield "step", {"n": n}
    if random.random() < 0.05:
        raise RuntimeError("a failing job")
