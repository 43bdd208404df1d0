"""When ``tidegate worker`` cannot run some of its handlers, or any."""

import subprocess
import sys

import pytest

# The database is missing, so the worker ends right after its warning.
SHOP = """
from tidegate import EventBus

events = {{
    "database": {{"url": "sqlite:///missing.db"}},
    "redis": {{"url": {redis_url!r}}},
    "transports": {{"outbox": {{"enabled": True}}, "redis_stream": {{"enabled": True}}}},
    "routing": [
        {{"pattern": "mail.*", "transports": ["outbox", "memory"]}},
        {{"pattern": "order.*", "transports": ["outbox", "redis_stream"]}},
        {{"pattern": "stock.*", "transports": ["outbox", "memory", "redis_stream"]}},
    ],
}}
bus = EventBus.from_config({{"events": events}}, relay={relay})
bus.subscribe("order.*", lambda order: None, name="on_redis", group="billing")
bus.subscribe("stock.low", lambda stock: None, name="prefers_redis", group="stock")
bus.subscribe("order.*", lambda order: None, name="not_on_its_route", transport="memory")
bus.subscribe("page.viewed", lambda page: None, name="without_outbox")
"""

DURABLE_HANDLERS = """
bus.subscribe("mail.due", lambda mail: None, name="send")
bus.subscribe("stock.*", lambda stock: None, name="reorder", transport="memory")
bus.subscribe("*", lambda event: None, name="audit", transport="memory")
"""


def run_worker(folder, code, error="tables are missing"):
    (folder / "shop.py").write_text(code, "utf-8")
    command = [sys.executable, "-m", "tidegate", "worker", "shop:bus"]
    ended = subprocess.run(
        command, cwd=folder, capture_output=True, text=True, timeout=120, check=False
    )
    assert error in ended.stderr
    assert ended.returncode
    return ended.stderr


@pytest.mark.parametrize(
    ("relay", "handlers"), [(False, ""), (True, DURABLE_HANDLERS)], ids=["others", "relays"]
)
def test_a_worker_that_runs_all_its_handlers_does_not_warn(tmp_path, redis_url, relay, handlers):
    code = SHOP.format(redis_url=redis_url, relay=relay) + handlers
    assert "relay=" not in run_worker(tmp_path, code)


def test_a_worker_in_which_no_handler_can_run_is_refused(tmp_path):
    code = """
from tidegate import EventBus
bus = EventBus.durable("sqlite:///missing.db", relay=False)
bus.subscribe("mail.*", lambda: None)
"""
    assert "tables are missing" not in run_worker(tmp_path, code, "a bus with relay=True")


def test_the_warning_names_only_the_durable_handlers(tmp_path, redis_url):
    errors = run_worker(tmp_path, SHOP.format(redis_url=redis_url, relay=False) + DURABLE_HANDLERS)
    [warning] = [line for line in errors.splitlines() if "relay=False" in line]
    assert "handlers: send, reorder, audit. " in warning
