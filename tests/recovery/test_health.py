"""Health reporting by doctor, the probes and the alert rules."""

import asyncio
import re
import subprocess
from pathlib import Path

import pytest

from tests.chaos.deployment import SOURCE
from tests.chaos.processes import Process, start
from tests.recovery.configuration import configure
from tests.support.ports import free_port
from tests.support.redis_servers import HOST, redis_server
from tests.support.servers import eventually, wait_until
from tests.web.support import TOKEN, api_client, make_token, serve_secured
from tidegate import EventBus, Gateway
from tidegate._internal.health import Health, Stall
from tidegate.cli.app import run
from tidegate.events import RawEvent
from tidegate.events.sql import upgrade
from tidegate.events.transports import RedisStreamTransport
from tidegate.metrics import METRICS, Metrics
from tidegate.server.health_report import build_health_report, list_faults

RULES = Path(__file__).parents[2] / "examples/deploy/alerts.yml"
STALL = Stall("Too many events are waiting for retries.")


async def test_doctor_reports_a_missing_relay_to_admins(tmp_path, redis_url, capfd):
    config = configure(tmp_path / "app.toml", redis_url)
    await upgrade(f"sqlite:///{tmp_path}/app.db")
    with serve_secured("--config", config) as node:
        doctor = ["doctor", node, "--token", TOKEN, "--idle", "0", "--timeout", "20"]
        assert await asyncio.to_thread(run, doctor) == 0
        async with EventBus.from_config(config) as bus:
            await bus.publish(RawEvent("order.paid", {}))
        assert await asyncio.to_thread(run, doctor) == 1
        assert "No relay is running" in capfd.readouterr().out
        for token, status in (None, 401), (make_token(), 403):
            async with api_client(node, token) as api:
                assert (await api.get("/v1/health")).status_code == status


def test_doctor_checks_a_relay_through_its_probe_port(tmp_path, request, capfd):
    port = free_port()
    doctor = ["doctor", f"http://{HOST}:{port}"]
    with redis_server() as redis:
        config = configure(tmp_path / "app.toml", redis.url)
        assert run(["db", "upgrade", "--config", config]) == 0
        arguments = ["tidegate", "relay", "--config", config, f"--metrics-port={port}"]
        relay = Process(tmp_path / "relay", SOURCE, arguments, banner="The outbox relay is running")
        request.addfinalizer(relay.kill)
        start(relay)
        assert run(doctor) == 0
        redis.kill()
        wait_until(lambda: run(doctor) == 1)
    output = capfd.readouterr().out
    assert "redis_stream: " in output
    assert HOST not in output


async def test_a_stuck_handler_is_named_until_it_returns(redis_url, monkeypatch):
    monkeypatch.setattr("tidegate.events.consume.handler_health._STUCK_SECONDS", 0.1)
    routes = [{"pattern": "*", "transports": ["redis_stream"]}]
    bus = EventBus(routes=routes, transports=[RedisStreamTransport(redis_url)])
    faults, released = bus.inspector.health.faults, asyncio.Event()

    @bus.on("order.paid", group="billing")
    async def invoice(_):
        await released.wait()

    async with bus:
        await bus.publish(RawEvent("order.paid", {}))
        await eventually(lambda: any("invoice" in f.part and f.cause == "stuck" for f in faults()))
        released.set()
        await eventually(lambda: not faults())


async def test_a_stalled_handler_is_in_the_health_report_but_fails_no_readiness_check():
    async with Gateway(drain_seconds=0) as gateway:
        gateway.node.health.sources.append(lambda: {"handler charge": STALL})
        assert gateway.node.health.faults() == []
        expected = [{"node": gateway.node.name, "part": "handler charge", "reason": STALL}]
        assert list_faults(gateway) == expected
        assert (await build_health_report(gateway, None))["faults"] == expected


@pytest.mark.parametrize("problems", [(STALL, None, "timed out"), ("timed out", STALL, None)])
def test_a_stall_hides_no_error_of_a_handler_with_several_subscriptions(problems):
    health = Health(*({"handler charge": problem}.copy for problem in problems))
    assert [fault.cause for fault in health.faults()] == ["timed out"]


async def test_a_gateway_reports_the_outage_of_its_broker():
    with redis_server() as redis:
        async with Gateway(redis.url, drain_seconds=0) as gateway:
            assert gateway.health.faults() == []
            redis.kill()
            await eventually(lambda: "broker" in [fault.part for fault in gateway.health.faults()])


def test_a_subclass_of_gateway_keeps_its_own_health():
    class WithMethod(Gateway):
        def health(self):
            return "own"

    gateway = Gateway()
    gateway.health = "own"
    assert gateway.health == WithMethod().health() == "own"


def test_an_error_that_mentions_retries_is_no_stall():
    health = Health(lambda: {"broker": "Timed out waiting for retries.", "handler charge": STALL})
    assert [(fault.part, fault.cause) for fault in health.faults()] == [("broker", "timed out")]
    assert [fault.stalled for fault in health.faults(include_stalled=True)] == [False, True]


def test_metrics_quote_no_address_and_reasons_no_password():
    health = Health(
        lambda: {"broker": "amqp://app:hun@ter2@vault: Connection refused", "b": "vault"}
    )
    assert health.faults()[0].reason == "amqp://***@vault: Connection refused"
    text = Metrics(health.readings).text()[0].decode()
    assert 'tidegate_fault{cause="connection refused",part="broker"} 1' in text
    assert "vault" not in text


@pytest.mark.backends
def test_the_alert_rules_are_valid_and_name_existing_metrics():
    subprocess.run(["promtool", "check", "rules", RULES], check=True, timeout=60)
    names = re.findall(r"tidegate_(\w+?)(?:_total|_bucket)?\b", RULES.read_text())
    assert set(names) <= {*METRICS, "worker_up"}
