"""Each fault of each server, against all the components that use that server at once.

``pytest tests/recovery/test_matrix.py -m "" -rP`` prints the recovery times.
"""

import asyncio
import re
import time
from contextlib import ExitStack

import pytest

from tests.recovery.deployment import PATHS, PUBLISHERS, Deployment
from tests.recovery.faults import Nats, Postgres, Redis

# The failing server and its roles. Working servers take the other roles.
ROWS = {
    "redis": (Redis, ["broker", "streams"]),
    "nats": (Nats, ["broker", "streams"]),
    "postgres": (Postgres, ["database"]),
    "postgres broker": (Postgres, ["broker"]),
}
# Patterns for the parts that must report a role's fault, by process.
PARTS = {
    "broker": [("node", "broker"), ("node", "cluster state"), ("node", "relay to live")],
    "streams": [("node", "relay to .*stream"), ("worker", "redis_stream|jetstream")],
    "database": [
        ("node", "database"),
        ("node", "relay to live"),
        ("worker", "inbox"),
        ("local", "database"),
    ],
}
WORKS_WHEN_FULL = {"redis_stream|jetstream", "cluster state"}
IN_CI = {("redis", "full"), ("nats", "refused"), ("postgres", "read_only")}
CELLS = [
    pytest.param(
        row, fault, marks=pytest.mark.backends if (row, fault) in IN_CI else pytest.mark.long
    )
    for row, (server, _) in ROWS.items()
    for fault in server.reasons
]


async def retry(check, *arguments):
    deadline = time.monotonic() + 60
    while True:
        try:
            return await check(*arguments)
        except AssertionError:
            if time.monotonic() > deadline:
                raise
        await asyncio.sleep(0.25)


async def measure_delivery(system):
    """Return the seconds until each path has delivered an event that was sent after this call."""
    started, first, times = time.monotonic(), system.mark(), {}

    async def check():
        for path, numbers in system.received().items():
            if numbers and numbers[-1] > first:
                times.setdefault(path, round(time.monotonic() - started, 1))
        assert set(times) == set(PATHS)

    await retry(check)
    return times


async def check_reported(system, folder, process, part, reason):
    metrics = (await system.get(process, "/metrics")).text
    assert "127.0.0.1" not in metrics
    faults = re.findall(r'tidegate_fault\{cause="(.*)",part="(.*)"', metrics)
    causes = [cause for cause, name in faults if re.fullmatch(part, name) and cause != "other"]
    assert any(re.search(reason, cause) for cause in causes), (process, part, faults)
    report = await system.get(process, "/v1/health")
    reasons = [
        fault["reason"] for fault in report.json()["faults"] if re.fullmatch(part, fault["part"])
    ]
    assert any(re.search(f"(?i){reason}", message) for message in reasons), report.text
    log = (folder / f"{process}.log").read_text()
    assert re.search(f"(?i)WARNING.*{reason}", log)
    assert "hunter2" not in log + report.text
    assert log.count("accepts outbox rows again") < 10, "the relay's state is flapping"
    if process != "node":
        assert "127.0.0.1" not in report.text
        assert (await system.get(process, "/readyz")).status_code == 503
    assert (await system.get(process, "/healthz")).status_code == 200


async def check_raised(system, publisher, reason):
    errors = system.errors[publisher]
    assert any(re.search(f"(?i){reason}", error) for error in errors), (publisher, errors)
    assert "hunter2" not in "".join(errors)


async def check_complete(system):
    received = system.received()
    for path, accepted in system.accepted.items():
        # A publish that failed may have been stored all the same.
        assert [number for number in received[path] if number in accepted] == accepted, path


async def check_healthy(system):
    for process in system.urls:
        assert (await system.get(process, "/v1/health")).json()["faults"] == []
        assert (await system.get(process, "/readyz")).status_code == 200


@pytest.mark.timeout(400)
@pytest.mark.parametrize(("row", "fault"), CELLS)
async def test_a_fault_is_reported_and_delivery_resumes_without_loss(
    row, fault, postgres, tmp_path
):
    kind, roles = ROWS[row]
    reason = kind.reasons[fault]  # None: nothing lasts that could be reported
    with ExitStack() as stack:
        failing = kind(stack, postgres)
        servers = {
            role: failing if role in roles else default(stack, postgres)
            for role, default in {"broker": Redis, "streams": Redis, "database": Postgres}.items()
        }
        async with Deployment(stack, tmp_path, **servers).run() as system:
            async with system.traffic():
                await measure_delivery(system)
            if fault == "closed_while_idle":
                await retry(check_complete, system)
            async with system.traffic():
                with getattr(failing, fault)():
                    checks = [
                        retry(check_reported, system, tmp_path, process, part, reason)
                        for role in roles
                        for process, part in PARTS[role]
                        if reason is not None and not (fault == "full" and part in WORKS_WHEN_FULL)
                    ]
                    checks += [
                        retry(check_raised, system, publisher, reason)
                        for publisher, (role, _) in PUBLISHERS.items()
                        if role in roles and reason is not None
                    ]
                    await asyncio.gather(*checks)
                    if "broker" not in roles or fault == "full":
                        assert (await system.get("node", "/readyz")).status_code == 200
                print("Recovery in seconds:", row, fault, await measure_delivery(system))  # noqa: T201
            await retry(check_complete, system)
            await retry(check_healthy, system)
