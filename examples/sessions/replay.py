"""One client resumes, and another is evicted for being slow. See docs/guides/sessions.md.

The clients subscribe in this process. Over HTTP, the replay is the same, but an evicted client
loses its queue and may miss `client_evicted`.
"""

import asyncio
import logging

from tidegate import Channel


async def show_replay() -> None:
    channel = Channel("build")
    for step in ("compile", "link", "test"):
        channel.publish("step", step)

    print("Three events are published. A client reconnects with Last-Event-ID: 1.")
    async with channel.subscribe(last_event_id=1) as client:
        async for event in client:
            if event.type == "replay_complete":
                print("  replay_complete")
                break
            print(f"  {event.id} {event.type} {event.data}")


async def show_eviction() -> None:
    channel = Channel("downloads", max_queued=4)

    print("A client's queue holds four events. Six are published before it reads any.")
    async with channel.subscribe() as slow_client:
        for file in range(1, 7):
            channel.publish("downloaded", f"part-{file}")  # never waits for a client

        # The loop ends by itself, because the eviction closes the subscription.
        async for event in slow_client:
            if event.id is None:  # a control frame
                print(f"  {event.type}")
            else:
                print(f"  {event.id} {event.type} {event.data}")


if __name__ == "__main__":
    logging.getLogger("tidegate").setLevel(logging.ERROR)  # the channel logs slow clients too
    asyncio.run(show_replay())
    asyncio.run(show_eviction())
