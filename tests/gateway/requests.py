"""Polls and streams of a gateway's routes."""

import asyncio
import json

from tests.support.servers import unchunked
from tidegate.gateway.streams.polling import poll_channels
from tidegate.gateway.subscription.stream_request import StreamRequest
from tidegate.sse import Decoder


def decode(frames):
    """Return the envelopes and the last cursor."""
    lines = frames.decode().splitlines()
    cursor = [line[4:] for line in lines if line.startswith("id: ")][-1]
    return [json.loads(line[6:]) for line in lines if line.startswith("data: ")], cursor


async def poll(h, *channels, seconds=2, **options):
    deadline = asyncio.get_running_loop().time() + seconds
    request = StreamRequest(channels=channels, **options)
    async with asyncio.timeout(3):
        return await poll_channels(h.node, request, deadline=deadline)


class Stream:
    """A client's side of a stream over a bare socket."""

    def __init__(self, sock):
        self.sock = sock
        self.received = b""

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.sock.close()

    def until(self, *types):
        """Read until the last frames have these types, and return all frames."""
        while [event.type for event in self.events][-len(types) :] != list(types):
            chunk = self.sock.recv(65536)
            assert chunk, self.received
            self.received += chunk
        return self.events

    def until_count(self, type_, count):
        """Read until `count` frames of a type have arrived, and return all frames."""
        while sum(event.type == type_ for event in self.events) < count:
            chunk = self.sock.recv(65536)
            assert chunk, self.received
            self.received += chunk
        return self.events

    @property
    def events(self):
        try:
            return Decoder().feed(unchunked(self.received))
        except ValueError:
            # Cut within the size of a chunk.
            return []

    @property
    def headers(self):
        head = self.received.partition(b"\r\n\r\n")[0].decode().split("\r\n")
        return dict(line.lower().split(": ", 1) for line in head[1:]) | {"status": head[0]}
