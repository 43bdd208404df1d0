"""Exactly one effect per committed event and group, while processes are killed."""

import asyncio
import contextlib
import itertools
import random
import time
from collections import Counter
from functools import partial

import pytest
from sqlalchemy.ext.asyncio import create_async_engine

from tests.events.outbox.support import ASYNC_DRIVERS, sql, with_driver
from tests.events.transports.durable.processes import (
    GROUPS,
    consumer,
    kill,
    poisoned_consumer,
    relay,
    spawn,
)
from tests.events.transports.durable.support import (
    behind_outbox,
    groups,
    item,
    make_bus,
    record,
    until,
)
from tidegate import EventBus
from tidegate.events import DatabaseUnavailable, TransportUnavailable
from tidegate.events.sql import upgrade

KEYS = 11
STALL_SECONDS = 60
DISCONNECT = """
    SELECT pg_terminate_backend(pid) FROM pg_stat_activity
    WHERE datname = current_database() AND pid != pg_backend_pid() AND application_name != 'app'
"""


async def produce(bus, url, rng, stop):
    options = {"server_settings": {"application_name": "app"}}
    engine = create_async_engine(with_driver(url, ASYNC_DRIVERS), connect_args=options)
    committed = []
    async with engine.connect() as tx:
        for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
            await bus.publish(item(number), tx=tx, key=str(number % KEYS))
            if rng.random() < 0.2:
                await tx.rollback()
            else:
                await tx.commit()
                committed.append(number)
            await asyncio.sleep(0.02)
    await engine.dispose()
    return committed


async def run_chaos(backend, url, *, kills, mode, partitions, seed):
    """Return the committed numbers and each group's effects, in order."""
    rng, stop = random.Random(seed), asyncio.Event()
    await upgrade(url)
    await sql(url, "CREATE TABLE effect (id serial, consumer_group text, number integer)")
    events = behind_outbox(backend, url, min_lease=2, relay_interval=0.1, max_retries=50)
    events["inbox"] = {"mode": mode}
    config = backend.config(events, claim_idle=0.4, claim_interval=0.1, partitions=partitions)
    streams = config["events"]["transports"][backend.name].get("partitions", 1)
    roles = [relay, relay, consumer, consumer]
    processes = [spawn(role, config) for role in roles]

    def restart(index):
        kill(processes[index])
        processes[index] = spawn(roles[index], config)

    async def count_effects():
        for index, process in enumerate(processes):
            if not process.is_alive():  # it lost a connection during its start
                restart(index)
        await asyncio.sleep(0.05)
        return (await sql(url, "SELECT count(*) FROM effect"))[0][0]

    async def read_progress():
        """Return the outbox's backlog and the groups, or None while a connection is down."""
        with contextlib.suppress(DatabaseUnavailable, TransportUnavailable):
            return (await bus.transports["outbox"].admin.status()).backlog, await groups(bus)
        return None

    async def wait_for(condition):
        """Fail only on a stall: a deleted group may have to skip every earlier event first."""
        last, deadline = None, time.monotonic() + STALL_SECONDS
        while not await condition():
            if state := await read_progress():
                delivered = [group["last_delivered_id"] for group in state[1]]
                if delivered != last:
                    last, deadline = delivered, time.monotonic() + STALL_SECONDS
            assert time.monotonic() < deadline, f"stalled: {state}"

    async def has_effects(goal):
        return await count_effects() >= goal

    async def is_finished():
        await count_effects()
        backlog, found = await read_progress() or (None, [])
        states = [(group["pending"], group["lag"]) for group in found]
        return backlog == 0 and states == [(0, 0)] * len(GROUPS) * streams

    try:
        async with EventBus.from_config(config, relay=False) as bus, asyncio.TaskGroup() as tasks:
            producer = tasks.create_task(produce(bus, url, random.Random(seed), stop))
            for number in range(kills):
                await wait_for(partial(has_effects, await count_effects() + rng.randint(1, 20)))
                restart(rng.randrange(2) + (2 if number % 3 else 0))
                if number % 10 == 1:
                    backend.server.drop_connections()
                elif number % 10 == 2:
                    await sql(url, DISCONNECT)
                elif number % 10 == 4:
                    backend.delete_group(rng.choice(GROUPS))
            stop.set()
            committed = await producer
            await wait_for(is_finished)
    finally:
        for process in processes:
            kill(process)
    rows = await sql(url, "SELECT consumer_group, number FROM effect ORDER BY id")
    return committed, [[number for name, number in rows if name == group] for group in GROUPS]


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("kills", "partitions"),
    [(6, 1), *(pytest.param(*size, marks=pytest.mark.long) for size in [(100, 1), (30, 4)])],
)
async def test_one_effect_per_event_in_key_order(backend, postgres_url, kills, partitions):
    committed, effects = await run_chaos(
        backend, postgres_url, kills=kills, mode="transactional", partitions=partitions, seed=kills
    )
    for numbers in effects:
        assert sorted(numbers, key=lambda n: n % KEYS) == sorted(committed, key=lambda n: n % KEYS)


@pytest.mark.long
@pytest.mark.timeout(600)
async def test_without_the_inbox_effects_repeat(backend, postgres_url):
    committed, effects = await run_chaos(
        backend, postgres_url, kills=20, mode="off", partitions=1, seed=1
    )
    assert all(set(numbers) == set(committed) for numbers in effects)
    assert any(Counter(numbers) > Counter(committed) for numbers in effects)


async def test_a_killed_consumers_leases_are_taken_over_early(backend, postgres_url, caplog):
    await upgrade(postgres_url)
    events = {"database": {"url": postgres_url}}
    config = backend.config(events, claim_idle=0.1, claim_interval=0.05)
    async with EventBus.from_config(config) as bus:
        await bus.publish_batch([item("poison"), item("next")], key="k")
        process = spawn(poisoned_consumer, config)
        try:
            await until(lambda: not process.is_alive())
        finally:
            kill(process)
        seen = record(bus)
        await until(lambda: "being handled elsewhere" in caplog.text)
        assert not seen
        await sql(
            postgres_url, "UPDATE tidegate_inbox SET expires_at = expires_at - interval '20s'"
        )
        await until(lambda: seen == ["poison", "next"])


@pytest.mark.parametrize("mode", ["off", pytest.param("lease", marks=pytest.mark.long)])
async def test_only_the_event_that_kills_consumers_becomes_a_dead_letter(backend, sqlite_url, mode):
    events = {"database": {"url": sqlite_url}, "inbox": {"mode": mode, "processing_lease": 1.5}}
    config = backend.config(events, claim_idle=0.1, claim_interval=0.05)

    async def is_finished():
        nonlocal process
        if not process.is_alive():
            kill(process)
            process = spawn(poisoned_consumer, config)
        return [(group["pending"], group["lag"]) for group in await groups(bus)] == [(0, 0)]

    async with make_bus(backend) as bus:
        for data in ("a", "b", "poison", "c", "d", "e"):
            await bus.publish(item(data), id=data)
        process = spawn(poisoned_consumer, config)
        try:
            await until(is_finished)
        finally:
            kill(process)
        assert [letter.event_id for letter in await bus.dlq.list()] == ["poison"]
