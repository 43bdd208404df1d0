"""``--wait``: starting while a backend is unreachable."""

import asyncio
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager
from time import monotonic

import pytest

from tests.support.redis_servers import HOST, redis_server
from tests.support.servers import wait_until
from tidegate import EventBus, Gateway
from tidegate.backends.startup import start_when_reachable
from tidegate.errors import TidegateError
from tidegate.events.sql import upgrade
from tidegate.events.transports import JetStreamTransport, LiveTransport, OutboxTransport

WORKER = """
from tidegate import EventBus
bus = EventBus.from_config("tidegate.toml")
bus.subscribe("order.paid", lambda event: None, group="billing")
"""
COMMANDS = {
    "serve": ("serve --dev --port 0 --config tidegate.toml", "Tidegate serves"),
    "workers": ("serve --dev --port 0 --config tidegate.toml --workers 2", "Tidegate serves"),
    "relay": ("relay --config tidegate.toml", "relay is running"),
    "worker": ("worker shop:bus", "worker is running"),
}


@contextmanager
def start(folder, name, broker, streams):
    """Yield a process that has begun to wait, and a function that returns its output."""
    asyncio.run(upgrade(f"sqlite:///{folder}/shop.db"))
    (folder / "shop.py").write_text(WORKER)
    (folder / "tidegate.toml").write_text(f"""
        gateway.broker = "{broker}"
        [events]
        database.url = "sqlite:///shop.db"
        redis.url = "{streams}"
        transports = {{ outbox.enabled = true, redis_stream.enabled = true }}
        routing = [{{ pattern = "order.*", transports = ["outbox", "redis_stream"] }}]
    """)
    command = [sys.executable, "-m", "tidegate", *COMMANDS[name][0].split(), "--wait", "300"]
    log = folder / "log"
    with log.open("w") as output:
        process = subprocess.Popen(command, cwd=folder, stdout=output, stderr=output)
    try:
        wait_until(lambda: "Waiting up to" in log.read_text() or process.poll() is not None, 100)
        yield process, log.read_text
        process.send_signal(signal.SIGTERM)
        assert process.wait(60) == 0, log.read_text()
        assert "Traceback" not in log.read_text()
    finally:
        process.kill()
        process.wait()


@pytest.fixture
def closed_address():
    with socket.socket() as unused:
        unused.bind((HOST, 0))
        yield f"{HOST}:{unused.getsockname()[1]}"


@pytest.mark.parametrize("name", ["serve", "relay", "worker"])
def test_a_process_starts_when_its_backend_returns(tmp_path, name):
    with redis_server() as redis:
        redis.kill()
        with start(tmp_path, name, redis.url, redis.url) as (_, read_log):
            assert redis.url in read_log()
            redis.start()
            wait_until(lambda: COMMANDS[name][1] in read_log(), 100)


@pytest.mark.parametrize("name", ["serve", "workers", "relay"])
def test_sigterm_ends_the_wait(tmp_path, name, closed_address):
    url = f"redis://{closed_address}"
    with start(tmp_path, name, "memory:" if name == "serve" else url, url) as (process, read_log):
        assert process.poll() is None
    assert COMMANDS[name][1] not in read_log()


def build_live_bus(url):
    return EventBus(transports=[LiveTransport(url=url)])


def build_jetstream_bus(url):
    return EventBus(transports=[JetStreamTransport(url)])


def build_bus(url):
    return EventBus(transports=[OutboxTransport(url)])


@pytest.mark.parametrize(
    ("build", "url"),
    [
        (Gateway, "redis://:hunter2@{}"),
        (Gateway, "nats://app:hunter2@{}"),
        (Gateway, "postgresql://app:hunter2@{}/shop"),
        (build_live_bus, "redis://:hunter2@{}"),
        (build_jetstream_bus, "nats://app:hunter2@{}"),
        (build_bus, "postgresql://app:hunter2@{}/shop"),
        pytest.param(build_bus, "mysql://app:hunter2@{}/shop", marks=pytest.mark.backends),
    ],
)
async def test_the_wait_logs_the_address_and_ends_at_its_deadline(
    build, url, closed_address, caplog, monkeypatch
):
    ticks = iter(range(1000))
    monkeypatch.setattr("tidegate.backends.startup.monotonic", lambda: next(ticks))
    with pytest.raises(TidegateError):
        await start_when_reachable(build(url.format(closed_address)).__aenter__, 3)
    (line,) = (message for message in caplog.messages if message.startswith("Waiting up to"))
    assert closed_address in line
    assert "hunter2" not in caplog.text


async def test_a_wrong_database_setting_is_not_waited_for(database_url, tmp_path, caplog):
    if database_url.startswith("sqlite"):
        wrong = [f"{database_url}/missing/shop.db"]
    else:
        wrong = [f"{database_url}_missing", database_url.replace("@", "_unknown:wrong@")]
    if database_url.startswith("postgresql"):
        wrong.append(f"{database_url}?sslmode=verify-full&sslrootcert={tmp_path}/missing.pem")
    for url in database_url, *wrong:  # the first has no tables
        with pytest.raises(TidegateError):
            await start_when_reachable(build_bus(url).start, monotonic() + 20)
    assert "Waiting up to" not in caplog.text


async def test_a_wrong_redis_password_is_not_waited_for(caplog):
    with redis_server() as redis, pytest.raises(TidegateError, match="credentials"):
        await start_when_reachable(
            Gateway(redis.url.replace("//", "//app:wrong@")).__aenter__, monotonic() + 20
        )
    assert "Waiting up to" not in caplog.text
