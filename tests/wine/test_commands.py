"""The commands, each through to a delivered event and a clean stop."""

import shutil
import signal
from pathlib import Path

import pytest

from tests.support.manual import TIMEOUT
from tests.support.ports import free_port
from tests.support.servers import wait_until

SHOP_CONFIG = """[events]
database.url = "sqlite:///shop.db"
redis.url = "%s"
transports.outbox.enabled = true
transports.redis_stream.enabled = true
routing = [{ pattern = "order.*", transports = ["outbox", "redis_stream"] }]
"""


def test_serve_replays_a_session(tidegate, port, http):
    server = tidegate("serve", "--dev", "--port", port)
    server.expect("Tidegate serves")
    assert "is in use" in tidegate("serve", "--dev", "--port", port).finish(1)
    tidegate("publish", "session/build", "step", '"link"', "--url", http.base_url).finish()
    tail = tidegate("tail", "session/build", "--from-start", "--url", http.base_url)
    tail.expect("link")
    server.stop()
    tail.stop(130)


def test_serve_keeps_its_history_after_a_kill(tidegate, port, http, tmp_path):
    folder = "Z:" + str(tmp_path / "my données").replace("/", "\\")
    command = ["serve", "--dev", "--port", port, "--data", folder]
    server = tidegate(*command)
    server.expect("Tidegate serves")
    tidegate("publish", "room:7", "said", '"hello"', "--url", http.base_url).finish()
    server.kill()
    server = tidegate(*command)
    server.expect("Tidegate serves")
    with http.stream("GET", "/v1/stream?channel=room:7&from=beginning") as response:
        assert any("hello" in line for line in response.iter_lines())
    server.stop()


def test_two_servers_share_a_sqlite_broker(tidegate, port, http):
    command = ["serve", "--dev", "--broker", "sqlite:///history.db?shared=true", "--port"]
    other_port = free_port()
    servers = [tidegate(*command, port), tidegate(*command, other_port)]
    for server in servers:
        server.expect("Tidegate serves")
    with http.stream("GET", "/v1/stream?channel=room:7") as response:
        other_url = f"http://127.0.0.1:{other_port}"
        tidegate("publish", "room:7", "said", '"hello"', "--url", other_url).finish()
        assert any("hello" in line for line in response.iter_lines())
    for server in servers:
        server.stop()


@pytest.fixture
def stopping_worker(python, tidegate, tmp_path, redis_url, port, http):
    """A worker that got Ctrl-C while it handles an event from `tidegate relay`."""
    shutil.copy(Path(__file__).parent / "programs/shop.py", tmp_path)
    (tmp_path / "shop.toml").write_text(SHOP_CONFIG % redis_url)
    python("shop.py").finish()
    worker = tidegate("worker", "shop:bus", "--shutdown-timeout", "500s", "--metrics-port", port)
    worker.expect("The worker is running")
    relay = tidegate("relay", "--config", "shop.toml")
    worker.expect("billing\n")
    relay.stop()
    worker.press_ctrl_c()
    wait_until(lambda: "unavailable" in http.get("/readyz").text, TIMEOUT, pause=0.1)
    return worker


def test_a_worker_keeps_its_port_and_finishes_its_handler(
    stopping_worker, tidegate, port, tmp_path
):
    assert "Cannot listen" in tidegate("worker", "shop:bus", "--metrics-port", port).finish(1)
    (tmp_path / "approved").touch()
    assert "billed 7" in stopping_worker.finish()


def test_a_second_ctrl_c_cancels_the_handler(stopping_worker):
    assert "A second signal" in stopping_worker.stop(130)


@pytest.fixture
def demo(tidegate, port, tmp_path, monkeypatch):
    # Windows ignores the name's case. In upper case, Wine would look for its server there.
    monkeypatch.setenv("tmpdir", f"Z:{tmp_path}")
    program = tidegate("demo", "--port", port)
    program.expect("Tidegate demo:")
    return program


def test_the_demo_replays_after_a_kill_and_deletes_its_data(demo, http, wait_for_server, tmp_path):
    with http.stream("GET", "/live") as response:
        order = http.post("/commit").json()
        lines = response.iter_lines()
        assert any(order["reference"] in line for line in lines)
        http.post("/commit")
        cursor = next(line for line in lines if line.startswith("id: ")).removeprefix("id: ")
    order = http.post("/kill/node-1").json()
    demo.expect("Restarting it")
    wait_for_server()

    def admits_streams():
        with http.stream("GET", "/live") as response:
            return response.status_code != 503

    wait_until(admits_streams, TIMEOUT, pause=0.1)  # the killed node's lease has to expire
    (data,) = tmp_path.glob("tidegate-demo-*")
    with http.stream("GET", "/live", headers={"Last-Event-ID": cursor}) as response:
        lines = response.iter_lines()
        assert any(order["reference"] in line for line in lines)
        demo.stop()
    assert not data.exists()


def test_the_demos_node_exits_with_its_supervisor(demo):
    demo.process.kill()
    demo.finish(-signal.SIGKILL)
