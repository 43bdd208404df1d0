"""Every client gets exactly the committed events while the relay and the gateway are killed."""

import asyncio
import random
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass

import httpx
import pytest
import sqlalchemy as sa

from tests.events.outbox.support import sql, with_driver
from tests.support.ports import free_port
from tests.support.servers import eventually
from tidegate import EventBus, event
from tidegate.client import connect

WRITERS, CUSTOMERS, SHOPS = 8, 40, 10
TOKEN = "a-token-for-this-test"


@event("purchase.placed", key="customer", channel="shop:{shop}")
@dataclass
class Placed:
    id: int
    customer: int
    shop: int


def write_orders(config, engine, numbers, ready):
    """Each customer belongs to one writer, so the customer's ids are in commit order."""
    bus, rng = EventBus.from_config(config), random.Random(numbers[0])
    for number in numbers:
        while not ready(number):
            time.sleep(0.02)
        with engine.connect() as tx:
            tx.execute(sa.text("INSERT INTO orders VALUES (:id)"), {"id": number})
            bus.publish_sync(Placed(number, number % CUSTOMERS, number % SHOPS), tx=tx)
            if rng.random() >= 0.05:
                tx.commit()


async def follow(http, base, shops, received, rng):
    channels = [f"shop:{shop}" for shop in shops]
    async with connect(
        base,
        channels=channels,
        from_beginning=True,
        token=TOKEN,
        client=http,
        retry=0.1,
        random=lambda: 0.05,
    ) as stream:
        async for incoming in stream:
            assert incoming.type != "state_resync_required"
            if incoming.type == "purchase.placed":
                received.append(incoming.data["id"])
                if rng.random() < 0.01:
                    await stream.reopen(last_event_id=incoming.cursor)


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("database_url", "separate_relay", "orders", "clients"),
    [
        ("sqlite", False, 240, 6),
        ("postgresql", True, 240, 6),
        pytest.param("mariadb", True, 240, 6, marks=pytest.mark.backends),
        pytest.param("sqlite", True, 20_000, 50, marks=pytest.mark.long),
        pytest.param("postgresql", True, 20_000, 50, marks=pytest.mark.long),
    ],
    indirect=["database_url"],
)
async def test_clients_get_exactly_the_committed_orders(
    url, separate_relay, orders, clients, tmp_path
):
    port = free_port()
    base, config = f"http://127.0.0.1:{port}", tmp_path / "tidegate.toml"
    live = f', url = "{base}", token = "{TOKEN}"' * separate_relay
    config.write_text(f"""
        server = {{ port = {port}, token = "{TOKEN}" }}
        gateway.retry_ms = 200
        namespaces.shop.history_size = {orders}
        [events]
        database.url = "{url}"
        transports.live = {{ enabled = true{live} }}
        routing = [{{ pattern = "*", transports = ["outbox", "live"] }}]
        [events.transports.outbox]
        enabled = true
        relay = {str(not separate_relay).lower()}
        relay_interval = 0.5
        min_lease = 3  # how long the killed relay keeps its slots
    """)
    await sql(url, "CREATE TABLE orders (id INTEGER PRIMARY KEY)")
    options = {}
    if url.startswith("sqlite"):
        await sql(url, "PRAGMA journal_mode = WAL")
        options = {"timeout": 120}
    engine = sa.create_engine(with_driver(url), pool_size=WRITERS, connect_args=options)
    commands = [["serve", "--data", str(tmp_path / "data")]] + [["relay"]] * separate_relay
    rng = random.Random(17)
    readers = [(rng.sample(range(SHOPS), 2), []) for _ in range(clients)]
    wait = 60 + orders / 50

    def progress():
        return max(readers[0][1][-20:], default=0)

    with ExitStack() as stack:
        stack.callback(engine.dispose)

        def start(command):
            argv = [sys.executable, "-m", "tidegate", *command, "--config", str(config)]
            process = stack.enter_context(subprocess.Popen(argv))
            stack.callback(process.kill)
            return process

        processes = [start(command) for command in commands]
        pool, finished = stack.enter_context(ThreadPoolExecutor(WRITERS)), []
        stack.callback(finished.append, True)

        def ready(number):  # so that the kills happen while orders are being written
            return finished or number < progress() + orders / 4

        writers = [
            pool.submit(write_orders, config, engine, range(n, orders, WRITERS), ready)
            for n in range(WRITERS)
        ]
        async with httpx.AsyncClient() as http, asyncio.TaskGroup() as group:
            tasks = [group.create_task(follow(http, base, *reader, rng)) for reader in readers]
            for index, process in enumerate(processes):
                await eventually(lambda n=index: progress() > orders * (0.15 + 0.4 * n), wait)
                process.kill()
                process.wait()
                start(commands[index])
            await asyncio.wait_for(asyncio.gather(*map(asyncio.wrap_future, writers)), wait)
            committed = [n for (n,) in await sql(url, "SELECT id FROM orders ORDER BY id")]
            expected = [[n for n in committed if n % SHOPS in shops] for shops, _ in readers]
            for (_, got), wanted in zip(readers, expected, strict=True):
                await eventually(lambda a=got, b=wanted: len(a) >= len(b), wait)
            if not separate_relay:
                headers = {"Authorization": f"Bearer {TOKEN}"}
                metrics = await http.get(f"{base}/metrics", headers=headers)
                assert "tidegate_outbox_oldest_age_seconds " in metrics.text
            for task in tasks:
                task.cancel()
    assert 0.9 * orders < len(committed) < orders
    for (_, got), wanted in zip(readers, expected, strict=True):
        # A stable sort by key keeps each key's arrival order.
        assert sorted(got, key=CUSTOMERS.__rmod__) == sorted(wanted, key=CUSTOMERS.__rmod__)
