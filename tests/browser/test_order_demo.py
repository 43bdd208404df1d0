"""``tidegate demo`` and ``make demo-cluster``, driven through the page's buttons."""

import asyncio
import json
import re
import signal
import socket
import sys
from contextlib import suppress

import httpx
import psycopg
import pytest
from playwright.async_api import expect

from tests.support.ports import free_port
from tests.support.servers import serve_command, wait_until
from tests.support.wheels import build_wheel, create_environment
from tidegate.cli.app import run

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.timeout(600)]

TIMEOUT = 120


def serve_demo(*options, program=(sys.executable, "-m", "tidegate"), **env):
    return serve_command(*program, "demo", "--port", str(free_port()), *options, alive="/", env=env)


@pytest.fixture(scope="module")
def demo():
    with serve_demo() as url:
        yield url


async def shows(locator, text):
    await expect(locator).to_contain_text(text, timeout=TIMEOUT * 1000)


async def shows_tallies(page, total, shown=None):
    """The number of events varies: a new client may also receive those of earlier orders."""
    faults = r"0\sgaps, 0\sduplicates"
    lines = [rf"^{n} of {total} orders \d+\sevents?, {faults}$" for n in shown or [total] * 3]
    await shows(page.locator(".pane .tally"), list(map(re.compile, lines)))


async def open_demo(page, url):
    page.set_default_timeout(TIMEOUT * 1000)
    total = len((await (await page.request.get(f"{url}/orders/after/0")).json())["orders"])
    await page.goto(url)
    await shows(page.locator(".pane .status"), ["live on"] * 3)
    await shows_tallies(page, total)
    return total


async def press(page, button):
    async with page.expect_response(lambda response: response.request.method == "POST") as sent:
        await page.get_by_role("button", name=button).click()
    return (await (await sent.value).json())["reference"]


async def check_commit_and_rollback(page, url):
    total = await open_demo(page, url) + 1
    rolled_back = await press(page, "Roll back")
    committed = await press(page, "Commit")
    await shows(page.locator("section"), [committed] * 4)
    await shows_tallies(page, total)
    assert rolled_back not in await page.locator("main").inner_text()
    return total


def is_closed(url):
    with socket.socket() as probe:
        return probe.connect_ex(url.address) != 0


async def test_only_committed_orders_appear(page, demo):
    await check_commit_and_rollback(page, demo)


async def test_clients_resume_after_a_dropped_connection_and_a_kill(page, demo):
    total, start = await open_demo(page, demo), len(demo.output)
    await page.get_by_role("button", name="Drop connection").last.click()
    missed = [await press(page, "Commit"), await press(page, "kill -9")]
    await asyncio.to_thread(wait_until, lambda: "node-1 was killed" in demo.output[start:], TIMEOUT)
    await shows_tallies(page, total + 2, [total + 2, total + 2, total])
    # A load can show an order before its event arrives, so wait for the events too.
    with_event = page.locator(".pane li:not([data-event=none])")
    await shows(with_event, missed[::-1] * 2)
    await page.get_by_role("button", name="Reconnect").click()
    await shows_tallies(page, total + 2)
    for reference in missed:
        await shows(page.locator(".pane").last.locator("li", has_text=reference), "replayed")


async def test_the_dashboard_shows_the_application(page, demo):
    await open_demo(page, demo)
    reference = await press(page, "Commit")
    async with page.expect_popup() as opened:
        await page.get_by_role("link", name="dashboard").click()
    dashboard = await opened.value
    dashboard.set_default_timeout(TIMEOUT * 1000)
    await shows(dashboard.locator("#nodes"), "node-1")
    await dashboard.get_by_role("link", name="Channels").click()
    await dashboard.locator("tr", has_text="shop:orders").get_by_text("Inspect").first.click()
    await shows(dashboard.locator("#inspector"), reference)
    await shows(dashboard.locator("#publish-hint"), "only to room:* channels")
    await dashboard.get_by_placeholder("room:1").fill("room:1")
    await dashboard.get_by_role("button", name="Publish").click()
    await dashboard.get_by_role("button", name="Tail").click()
    await shows(dashboard.locator("#inspector tbody"), "hello")
    await dashboard.get_by_role("link", name="Event bus").click()
    await shows(dashboard.locator("#outbox tbody"), "0")
    await shows(dashboard.locator("#letters"), "No dead letters")


async def test_concurrent_orders_get_consecutive_ids(demo):
    async with httpx.AsyncClient(base_url=str(demo), timeout=TIMEOUT, trust_env=False) as http:
        responses = await asyncio.gather(*map(http.post, ["/commit", "/rollback"] * 4))
        orders = (await http.get("/orders/after/0")).json()["orders"]
    assert [order["id"] for order in orders] == list(range(1, len(orders) + 1))
    assert [response.json() in orders for response in responses] == [True, False] * 4


@pytest.mark.parametrize("connection", ["keep-alive", "close"])
def test_a_killed_node_responds_first(demo, connection):
    def is_restarted():
        with suppress(httpx.TransportError):
            return demo.output.count("was killed") > kills and httpx.get(demo).is_success

    kills = demo.output.count("was killed")
    response = httpx.post(f"{demo}/kill/node-1", headers={"Connection": connection}, timeout=60)
    assert response.json()["pid"]
    wait_until(is_restarted, TIMEOUT)


async def test_a_second_tab_works_at_phone_width(page, demo):
    await open_demo(page, demo)
    second = await page.context.new_page()
    await second.set_viewport_size({"width": 320, "height": 640})
    await check_commit_and_rollback(second, demo)
    assert await second.evaluate("document.documentElement.scrollWidth") <= 320


async def test_the_tally_reports_faulty_delivery(page, demo):
    rows = (await (await page.request.get(f"{demo}/orders/after/0")).json())["orders"]
    events = [rows[0], rows[2], rows[2], rows[1] | {"reference": "rolled back"}]
    envelopes = [{"v": 1, "id": "1", "type": "order.created", "data": data} for data in events]
    body = "retry: 600000\n\n" + "".join(
        f"data: {json.dumps(envelope)}\n\n" for envelope in envelopes
    )
    await page.route(
        "**/live?*", lambda route: route.fulfill(body=body, content_type="text/event-stream")
    )
    await page.goto(demo)
    await shows(page.locator(".pane").first, "2 events, 1 gap, 1 duplicate, 1 uncommitted")


def test_other_sites_cannot_use_it(demo):
    with httpx.Client(base_url=str(demo), timeout=TIMEOUT, trust_env=False) as http:
        for headers in (
            {"Origin": "https://other.example"},
            {"Origin": "null"},
            {"Origin": "http://other.example", "Host": "other.example"},
        ):
            assert http.post("/kill/node-1", headers=headers).status_code == 403
        assert http.get("/kill/node-1").status_code == 404
        event = {"channel": "shop:orders", "type": "order.created"}
        assert "access_denied" in http.post("/live/v1/publish", json=event).text
        assert "frame-ancestors 'none'" in http.get("/").headers["content-security-policy"]


def test_bad_options_are_explained(demo, capsys):
    assert run(["demo", "--port", str(demo.address[1])]) == 1
    assert "Change --host or --port" in capsys.readouterr().err
    assert run(["demo", "--database", "shop.db"]) == 2
    assert "postgresql://" in capsys.readouterr().err


async def test_on_postgresql_it_leaves_nothing_behind(page, postgres_url, tmp_path):
    def list_schemas():
        query = "SELECT DISTINCT schemaname FROM pg_stat_user_tables"
        with psycopg.connect(postgres_url) as connection:
            return [name for (name,) in connection.execute(query)]

    with serve_demo("--database", postgres_url, TMPDIR=str(tmp_path)) as url:
        await check_commit_and_rollback(page, url)
        (schema,) = list_schemas()
        assert schema.startswith("tidegate_demo_")
        url.process.send_signal(signal.SIGINT)
        assert url.process.wait(TIMEOUT) == 0
    assert is_closed(url)
    assert list_schemas() == list(tmp_path.iterdir()) == []


@pytest.fixture
def installed(tmp_path, monkeypatch):
    """The ``tidegate`` command of a new environment with only the wheel and its ``all`` extra."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONPATH", raising=False)
    programs = create_environment(tmp_path / "env", f"{build_wheel(tmp_path)}[all]")
    return str(programs / "tidegate")


@pytest.mark.backends
async def test_it_runs_from_an_installed_wheel(page, installed, tmp_path):
    with serve_demo(program=[installed], PYTHONPATH="", TMPDIR=str(tmp_path)) as url:
        await check_commit_and_rollback(page, url)
        url.process.kill()  # the node must not outlive its supervisor
        wait_until(lambda: is_closed(url), TIMEOUT)


@pytest.mark.backends
async def test_the_cluster_survives_a_kill_of_each_node(page):
    with serve_command(sys.executable, "-m", "scripts.demo_cluster", alive="/") as url:
        total = await check_commit_and_rollback(page, url)
        await shows(page.locator("#setup"), "PostgreSQL · Redis · 2 nodes")
        for node in ("node-1", "node-2"):
            await press(page, f"kill -9 {node}")
            total += 1
            await shows_tallies(page, total)
        await press(page, "Commit")
        await shows_tallies(page, total + 1)
        assert url.terminate(TIMEOUT) == 0
    assert url.output.count("was killed") == 2
    assert is_closed(url)
