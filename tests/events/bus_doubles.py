"""The transports, handlers and error sink that the bus's tests share."""

import asyncio
import sqlite3
from contextlib import closing

import pytest

from tests.events.support import UserCreated
from tidegate.events import (
    Envelope,
)
from tidegate.events.transports import Capabilities, MemoryTransport


class Sink(list):
    def __call__(self, error, envelope):
        self.append((error, envelope))

    @property
    def kinds(self):
        return [type(error) for error, _ in self]


class Recorded(list):
    """Subscribes, and holds the received events."""

    def __init__(self, bus, events=UserCreated, **options):
        async def handler(evt, envelope: Envelope):
            self.append(evt)
            self.envelopes.append(envelope)

        self.envelopes = []
        self.subscription = bus.subscribe(events, handler, **options)


class Stored(MemoryTransport):
    """A transport with other capabilities, and with a scripted result for each frame."""

    def __init__(self, name="stored", answer=None, **capabilities):
        super().__init__(name=name)
        self.promises = Capabilities(**capabilities)
        self.answer = answer
        self.calls = []
        self.transactions = []

    @property
    def capabilities(self):
        return self.promises

    async def publish(self, frames):
        self.calls.append([frame.envelope.payload for frame in frames])
        if isinstance(self.answer, Exception):
            raise self.answer
        if self.answer is not None:
            return self.answer(frames)
        return await super().publish(frames)

    async def publish_tx(self, tx, frames):
        self.transactions.append(tx)
        return [None] * len(frames)


class NeverPublishes(Stored):
    async def publish(self, frames):
        await asyncio.sleep(3600)


def connect():
    connection = sqlite3.connect(":memory:")
    connection.execute("CREATE TABLE outbox (body BLOB)")
    return connection


@pytest.fixture
def database():
    with closing(connect()) as connection:
        yield connection
