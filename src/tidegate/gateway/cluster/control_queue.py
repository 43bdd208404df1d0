"""The control messages that a node has yet to handle."""

from __future__ import annotations

import asyncio
from typing import Final

INBOX_PREFIX: Final = "node/"
"""Starts the name of a node's own channel. Other channel names cannot contain a slash."""

_MAX_BYTES: Final = 32 * 1024 * 1024


class ControlQueue:
    """A bounded queue with one consumer."""

    def __init__(self) -> None:
        self._messages: list[bytes] = []
        self._size = 0
        self._ready = asyncio.Event()

    def put(self, message: bytes) -> None:
        """Add a message, or drop it if the queue is full."""
        if self._size < _MAX_BYTES:
            self._messages.append(message)
            self._size += len(message) + 64
            self._ready.set()

    async def take(self) -> list[bytes]:
        """Wait for messages, and remove them all."""
        await self._ready.wait()
        self._ready.clear()
        messages = self._messages
        self._messages = []
        self._size = 0
        return messages
