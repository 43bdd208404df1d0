"""SSE clients that record what they receive. A command names the offline ones, and the nodes."""

import asyncio
import json
import random
import sys
from contextlib import suppress

from tests.chaos.programs.control import confirm, record
from tests.multinode.support import Follower, http_client
from tests.support.servers import eventually


class Client(Follower):
    def __init__(self, index, channels):
        super().__init__(*channels)
        self.index = index
        self.unrecorded = []

    def saw_anchor(self, channel, at, reason):
        if reason != "stream_open":
            self.unrecorded.append(["resync", channel, reason, *at])

    def saw_event(self, channel, envelope):
        self.unrecorded.append(["event", channel, envelope["data"]["id"], *self.held[channel]])

    def feed(self, chunk):
        super().feed(chunk)
        if self.unrecorded or self.problems:
            record([self.index, self.unrecorded, self.problems])
            self.unrecorded, self.problems = [], []

    async def follow(self, http, nodes):
        """Stay connected. Every third client keeps moving between the nodes."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(None if self.index % 3 else random.uniform(0.5, 3)):
                    await self.read(http, random.choice(nodes))
            await asyncio.sleep(random.uniform(0.05, 0.5))


async def main(nodes, subscriptions):
    clients = [Client(*each) for each in enumerate(subscriptions)]
    online, offline, urls, moved = {}, [], list(nodes.values()), False
    async with asyncio.TaskGroup() as tasks:
        while True:
            for index, client in enumerate(clients):
                if index in online and (index in offline or moved):
                    task, http = online.pop(index)
                    while task.cancel():  # httpx can swallow a cancellation while it connects.
                        await asyncio.wait([task], timeout=0.1)
                    # If `follow` had just timed out, the cancellation interrupted httpx's cleanup.
                    # That stream is still open, and would keep its node awake.
                    await http.aclose()
                if index not in online and index not in offline:
                    http = http_client()
                    online[index] = tasks.create_task(client.follow(http, urls)), http
            await eventually(lambda: all(client.held for client in clients), 90)
            confirm()
            command = json.loads(await asyncio.to_thread(input))
            chosen = [nodes[name] for name in command["nodes"] or nodes]
            offline, urls, moved = command["offline"], chosen, chosen != urls


if __name__ == "__main__":
    asyncio.run(main(*map(json.loads, sys.argv[1:])))
