"""Frames, events and handlers shared by the bus tests."""

import asyncio
from datetime import UTC, datetime
from itertools import count

import msgspec

from tidegate.events import Envelope, event
from tidegate.events.transports import Frame

NOW = datetime(2026, 1, 2, tzinfo=UTC)
SERIAL = count(1)


@event("user.created", key="user_id")
class UserCreated(msgspec.Struct):
    user_id: str
    email: str = "a@example.org"


def frame(data=None, *, type="user.created", key=None, **fields):  # noqa: A002
    """Build a frame as a bus does."""
    envelope = Envelope(
        id=f"e{next(SERIAL)}",
        type=type,
        occurred_at=NOW,
        published_at=NOW,
        key=key,
        payload=data,
        **fields,
    )
    return Frame(envelope, msgspec.json.encode(data))


class Handled:
    """A frame handler that records its calls, and whose behaviour the test sets."""

    def __init__(self):
        self.data = []
        self.running = 0
        self.most = 0
        self.gate = asyncio.Event()
        self.gate.set()
        self.errors = []

    async def __call__(self, frame, attempt):
        self.running += 1
        self.most = max(self.most, self.running)
        try:
            await self.gate.wait()
            if self.errors:
                raise self.errors.pop(0)
            self.data.append(frame.envelope.payload)
        finally:
            self.running -= 1


class Undone(list):
    """Records the frames that are abandoned."""

    def __call__(self, error, frame, attempts=None):
        self.append((type(error).__name__, frame.envelope.payload, attempts))
