"""Appends to a broker with a checkpoint."""

from tidegate.checkpoints import Append
from tidegate.testing.broker_harness import requests_for


async def append(broker, expected, items=None, partition=0):
    items = items or requests_for("a", [1, 2])
    return (await broker.append("s", [Append(items, partition, expected, "next")]))[0]


def codes(results):
    return [getattr(result, "code", None) for result in results]
