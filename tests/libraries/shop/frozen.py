"""An application's test under freezegun. Usage: URL SCENARIO"""

import asyncio
import json
import sys
import time
from datetime import UTC, datetime

import sqlalchemy as sa
from freezegun import freeze_time
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

URL, SCENARIO = sys.argv[1:]
engine = sa.create_engine(URL)


class Base(DeclarativeBase):
    pass


class Loan(Base):
    __tablename__ = "loans"
    id: Mapped[int] = mapped_column(primary_key=True)
    due: Mapped[datetime]


def create_live(**options):
    from tidegate import Live

    live = Live(engine, **options)
    live.watch(Loan, "loans", fields=["due"])
    Base.metadata.create_all(engine)
    return live


def lend():
    with Session(engine) as session, session.begin():
        session.add(Loan(due=datetime.now(UTC).replace(tzinfo=None)))


def read_cursor(get):
    """Repeat a refused request, as a client does. A slow start can outlast the first poll."""
    for _ in range(600):
        response = get({})
        if response.status_code != 503:
            return response.headers["Last-Event-ID"]
        time.sleep(0.05)
    raise AssertionError(f"every request was refused: {response.text}")


def read_until_event(get):
    """Lend a book, and return its event as a reconnecting client receives it."""
    cursor = read_cursor(get)
    lend()
    for _ in range(600):
        for line in get({"Last-Event-ID": cursor}).text.splitlines():
            if line.startswith("data: ") and "loan.created" in line:
                return json.loads(line[6:])["data"]
        time.sleep(0.05)
    raise AssertionError("no event arrived")


def read_in_each_phase(start_client):
    """Start under a frozen clock, even Tidegate's imports, and continue after it."""
    with freeze_time("2024-03-01 12:00") as clock:
        get = start_client()
        events = [read_until_event(get)]
        clock.tick(3600)
        events.append(read_until_event(get))
    events.append(read_until_event(get))
    with freeze_time("2090-01-01"):
        events.append(read_until_event(get))
    return [*events, read_until_event(get)]


def stream_with_fastapi():
    from contextlib import ExitStack

    from fastapi import FastAPI
    from fastapi.testclient import TestClient

    app = FastAPI()
    app.get("/")(lambda page=1: page)  # loads pydantic.v1, which cannot be imported when frozen

    def start_client():
        live = create_live(max_age=0.3)
        live.channels(app, "/live")(lambda: ["loans"])
        client = stack.enter_context(TestClient(app))
        return lambda headers: client.get("/live", headers=headers)

    with ExitStack() as stack:
        return read_in_each_phase(start_client)


def poll_with_flask():
    from flask import Flask

    def start_client():
        live, app = create_live(), Flask(__name__)
        live.channels(app, "/live")(lambda: ["loans"])
        return lambda headers: app.test_client().get("/live", headers=headers)

    return read_in_each_phase(start_client)


async def handle_and_tick():
    from dataclasses import dataclass

    from tidegate.events import EventBus, event

    @event("loan.due")
    @dataclass
    class LoanDue:
        at: datetime  # resolved at the first publish, under the frozen clock

    handled = asyncio.Queue()
    with freeze_time("2024-03-01 12:00") as clock:
        async with EventBus() as bus:

            @bus.on(LoanDue)
            async def note(event: LoanDue):
                await handled.put(event.at.isoformat())

            await bus.publish(LoanDue(datetime.now(UTC)))
            found = await handled.get()
            # The application's own timer still follows the test's clock.
            sleeping = asyncio.create_task(asyncio.sleep(3600))
            await asyncio.sleep(0)
            clock.tick(3600)
            await sleeping
    return found


result = globals()[SCENARIO]()
print(json.dumps(asyncio.run(result) if asyncio.iscoroutine(result) else result))  # noqa: T201
