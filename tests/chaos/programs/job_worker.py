"""A worker whose handlers append their events to files. It runs until its input closes.

Its arguments are the database's URL, a folder, and the pattern of the handler "mail".
"""

import asyncio
import sys
from pathlib import Path

from tidegate import EventBus

URL, FOLDER, PATTERN = sys.argv[1:]
bus = EventBus.durable(URL)


def record(name, number):
    with Path(FOLDER, name).open("a") as file:
        file.write(f"{number}\n")


@bus.on(PATTERN, name="mail")
def mail(number: int):
    record("mail", number)


@bus.on("order.paid")
def ship(number: int):
    record("ship", number)


async def main():
    async with bus:
        await asyncio.to_thread(sys.stdin.read)


asyncio.run(main())
