"""The worker, the dlq and streams commands, the admin routes and presence events."""

import asyncio
import json
import sys

import httpx
import jwt
import pytest

from tests.cli.commands import COMMAND, environment
from tests.events.outbox.support import Sink, sql, until_status
from tests.events.transports.durable.support import (
    behind_outbox,
    drained,
    item,
    make_bus,
    record,
    until,
)
from tests.support.manual import ROOT, lay_out
from tests.support.ports import free_port
from tests.support.servers import serve_command, serve_process
from tidegate import EventBus
from tidegate.cli.app import run
from tidegate.events import Permanent, RawEvent, Route

KEY = "k" * 40
APP = """
import asyncio, pathlib
from tidegate import EventBus
from tidegate.events import Retry

bus = EventBus.from_config(pathlib.Path(__file__).with_name("tidegate.toml"))

@bus.on("item", group="g")
async def handler(name):
    path = pathlib.Path(name)
    path.touch()
    while path.exists():
        await asyncio.sleep(0.01)

@bus.on("charge", group="billing", name="charge", retry=Retry(base=3600, cap=3600))
async def charge():
    raise ConnectionError
"""


def to_toml(value):
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key} = {to_toml(member)}" for key, member in value.items()) + "}"
    return f"[{', '.join(map(to_toml, value))}]" if isinstance(value, list) else json.dumps(value)


@pytest.fixture
def config(backend, sqlite_url, tmp_path):
    events = backend.config(behind_outbox(backend, sqlite_url, relay=False))["events"]
    del events["routing"]
    path = tmp_path / "tidegate.toml"
    path.write_text(f'events = {to_toml(events)}\naccess.jwt_key = "{KEY}"')
    return str(path)


@pytest.fixture
async def letters(backend, config):
    """The ids of a relay's dead letter and a handler's."""
    bus = EventBus.from_config(
        config,
        transports=[Sink(reject=lambda _: Permanent("rejected"))],
        routes=[Route("*", ["outbox", backend.name, "sink"])],
        relay=True,
    )
    notified = record(bus, "alerts", "tidegate-dlq.item")

    @bus.on("item", group="g")
    async def fail():
        raise Permanent("failed")

    async with bus:
        await bus.publish(item(1))
        await until(lambda: len(notified) == 2)
        # A row is listed as dead only after its other targets have recorded their results.
        await until_status(bus.transports["outbox"], dead=1)
        return {letter.kind: letter.id for letter in await bus.dlq.list()}


async def test_commands(config, letters, capfd):
    async def tidegate(*arguments, status=0):
        assert await asyncio.to_thread(run, [*arguments, "--config", config]) == status
        return capfd.readouterr()[status > 0]

    assert len(json.loads(await tidegate("dlq", "list", "--json"))) == 2
    assert "Permanent: failed" in await tidegate("dlq", "list", "--group", "g")
    for letter in letters.values():
        assert json.loads(await tidegate("dlq", "show", letter))["event"]["data"] == 1
    assert "--all" in await tidegate("dlq", "purge", status=2)
    assert "No dead letter" in await tidegate("dlq", "show", "outbox:x", status=1)
    assert "Purged 1 dead letter." in await tidegate("dlq", "purge", letters["relay"])
    assert "matched nothing" in await tidegate("dlq", "requeue", letters["relay"], status=1)
    assert json.loads(await tidegate("dlq", "requeue", "--all", "--json")) == {"requeued": 1}
    rows = [line.split()[-4:] for line in (await tidegate("events", "streams")).splitlines()]
    assert rows[:2] == [["GROUP", "CONSUMERS", "PENDING", "LAG"], ["g", "0", "0", "1"]]


def bearer(**claims):
    token = jwt.encode({"sub": "u1", "exp": 2**32, "tidegate": claims}, jwt.Key.load(KEY, "HS256"))
    return {"authorization": f"Bearer {token}"}


async def test_admin_routes_and_presence_events(backend, config, letters):
    bus, user = make_bus(backend), bearer(subscribe=["room"])
    names = ("channel.occupied", "channel.vacated", "user.offline")
    seen = [record(bus, pattern=f"tidegate.{name}") for name in names]
    with serve_process("--config", config) as server:
        client = httpx.AsyncClient(
            base_url=f"{server}/v1/events/", headers=bearer(admin=True), timeout=30
        )
        async with bus, client:
            for route in (
                "GET outbox",
                "GET dlq",
                "GET dlq/x",
                "POST dlq/purge",
                "POST dlq/requeue",
            ):
                for headers, status in ((user, 403), ({"authorization": ""}, 401)):
                    assert (
                        await client.request(*route.split(), headers=headers)
                    ).status_code == status
            assert (await client.get("outbox")).json()["dead"] == 1
            assert (await client.get("streams")).json()["enabled"]
            first = (await client.get("dlq?limit=1")).json()
            rest = (await client.get(f"dlq?after={first['next']}")).json()
            assert {letter["id"] for letter in first["letters"] + rest["letters"]} == {
                *letters.values()
            }
            assert (await client.get(f"dlq/{letters['handler']}")).json()["event"]["data"] == 1
            assert (await client.get("dlq/x")).status_code == 404
            assert (await client.post("dlq/purge", json={"ids": []})).status_code == 400
            assert (await client.post("dlq/purge", json={"group": "g"})).json() == {"purged": 1}
            assert (await client.post("dlq/requeue", json={"all": True})).json() == {"requeued": 1}

            async with client.stream("GET", f"{server}/v1/stream?channel=room", headers=user) as r:
                assert r.status_code == 200
                await until(lambda: seen[0])
                server.process.terminate()
                await until(lambda: all(seen))
    assert seen == [[{"channel": "room"}], [{"channel": "room"}], [{"user": "u1"}]]


@pytest.mark.backends
async def test_the_documented_worker(redis, sqlite_url, tmp_path):
    lay_out(ROOT / "docs/guides/consumers.md", tmp_path)
    await sql(sqlite_url, "CREATE TABLE invoice (order_id integer)")
    async with make_bus(redis, behind_outbox(redis, sqlite_url, relay=False)) as bus:
        await bus.publish(RawEvent("order.paid", {"order_id": 7}))
    env = environment(DATABASE_URL=sqlite_url, REDIS_URL=redis.server.url)
    worker = await asyncio.create_subprocess_exec(
        *COMMAND, "worker", "billing:bus", cwd=tmp_path, env=env
    )
    try:
        assert await until(lambda: sql(sqlite_url, "SELECT * FROM invoice")) == [(7,)]
    finally:
        worker.terminate()
        assert await worker.wait() == 0


@pytest.mark.usefixtures("config")
async def test_the_worker_finishes_its_handler_on_sigterm(backend, tmp_path):
    (tmp_path / "app.py").write_text(APP)
    port, marker = free_port(), tmp_path / "handling"
    arguments = ["worker", "app:bus", f"--app-dir={tmp_path}", "--shutdown-timeout=40"]
    with serve_command(
        *COMMAND, *arguments, f"--metrics-port={port}", port=port, alive="/readyz"
    ) as worker:

        def get(path):
            return httpx.get(f"{worker}/{path}", timeout=30)

        async with make_bus(backend) as bus:
            await bus.publish(item(str(marker)))
            await until(marker.exists)
            assert 'tidegate_events_consumed_total{outcome="handled"} 0' in get("metrics").text
            worker.process.terminate()
            await until(lambda: get("readyz").status_code == 503)
            assert get("healthz").status_code == 200
            marker.unlink()
            assert worker.process.wait(30) == 0
            await drained(bus)


@pytest.mark.usefixtures("config")
@pytest.mark.parametrize("backend", ["redis"], indirect=True)
async def test_a_worker_that_waits_for_retries_reports_it_and_stays_ready(backend, tmp_path):
    (tmp_path / "app.py").write_text(APP)
    port = free_port()
    arguments = ["worker", "app:bus", f"--app-dir={tmp_path}", f"--metrics-port={port}"]
    with serve_command(*COMMAND, *arguments, port=port, alive="/readyz") as worker:
        async with make_bus(backend) as bus, httpx.AsyncClient(timeout=30) as client:

            async def list_faults():
                return (await client.get(f"{worker}/v1/health")).json()["faults"]

            await bus.publish_batch([RawEvent("charge", 1)] * 1100, key="k")
            faults = await until(list_faults)
            assert faults == [{"part": "handler charge", "reason": "waiting for retries"}]
            assert (await client.get(f"{worker}/readyz")).status_code == 200
            metrics = (await client.get(f"{worker}/metrics")).text
    assert 'tidegate_part_up{part="handler charge"} 0' in metrics
    assert 'tidegate_fault{cause="waiting for retries",part="handler charge"} 1' in metrics


@pytest.mark.parametrize(
    ("target", "message"),
    [
        ("app", "not MODULE:BUS"),
        ("absent.app:bus", "No module"),
        ("json:bus", "no attribute"),
        ("sys:path", "not an EventBus"),
        ("tidegate:EventBus", "no handlers"),
    ],
)
def test_the_worker_explains_a_wrong_target(target, message, capfd, monkeypatch):
    monkeypatch.setattr(sys, "path", sys.path.copy())
    assert run(["worker", target]) == 2
    assert message in capfd.readouterr().err
