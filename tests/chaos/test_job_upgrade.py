"""Durable handlers on PostgreSQL, in an upgrade from the last release and its rollback."""

import asyncio
import os
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.chaos.deployment import SOURCE
from tests.events.transports.durable.support import until
from tests.support.releases import LAST_RELEASE, check_out
from tidegate import EventBus
from tidegate.events import RawEvent

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

PROGRAM = Path(__file__).with_name("programs") / "job_worker.py"
EVENTS_PER_STEP = 200


@contextmanager
def run_worker(source, *arguments):
    command = [sys.executable, PROGRAM, *arguments]
    environment = os.environ | {"PYTHONPATH": str(source)}
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE) as worker:
        try:
            yield
        finally:
            worker.stdin.close()
            try:
                assert worker.wait(60) == 0
            finally:
                worker.kill()


@pytest.mark.parametrize("pattern", ["order.paid", "order.*"], ids=["same", "wider"])
async def test_an_old_worker_beside_new_ones_loses_nothing(postgres_url, tmp_path, pattern):
    old = check_out(LAST_RELEASE, tmp_path), postgres_url, tmp_path, "order.paid"
    new = SOURCE, postgres_url, tmp_path, pattern
    web = EventBus.durable(postgres_url, relay=False)
    admin = web.transports["outbox"].admin
    await web.create_tables()
    published = []

    def count_calls(name):
        path = tmp_path / name
        return Counter(map(int, path.read_text().split())) if path.exists() else Counter()

    async def publish():
        for number in range(len(published), len(published) + EVENTS_PER_STEP):
            await web.publish(RawEvent("order.paid", number), key=f"customer {number % 40}")
            published.append(number)

    async def publish_with(workers):
        async def are_running():
            relays = (await admin.status()).relays
            return len(relays) == workers

        await until(are_running)
        await publish()

    async def stop(worker):
        await asyncio.gather(asyncio.to_thread(worker.close), publish())

    async def is_done():
        is_complete = all(len(count_calls(name)) == len(published) for name in ("mail", "ship"))
        handlers = (await admin.status()).handlers
        return is_complete and not any(handler.jobs for handler in handlers if handler.running)

    async with web:
        with ExitStack() as first, ExitStack() as upgraded, ExitStack() as rolled_back:
            first.enter_context(run_worker(*old))
            await publish_with(1)
            upgraded.enter_context(run_worker(*new))
            upgraded.enter_context(run_worker(*new))
            await publish_with(3)
            await stop(first)
            await publish_with(2)
            await until(is_done)
            rolled_back.enter_context(run_worker(*old))
            await publish_with(3)
            await stop(upgraded)
            await publish_with(1)
            await until(is_done)
    assert count_calls("ship") == Counter(published)
    assert set(count_calls("mail")) == set(published)
    if pattern == "order.paid":  # otherwise, the old release's relay adds a job for each pattern
        assert count_calls("mail") == Counter(published)
