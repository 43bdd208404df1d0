"""Real NATS deployments on private loopback ports, with the controls of redis_servers.py.

Set ``TEST_NATS_SERVER`` to run another binary.
"""

import json
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from tests.support.ports import free_port
from tests.support.redis_servers import HOST

BUILT = Path(__file__).parents[2] / ".tools" / "nats-server"
ACCOUNTS = """
accounts {
  APP { jetstream: enabled, users: [{user: app, password: app}] }
  SYS { users: [{user: sys, password: sys}] }
}
system_account: SYS
no_auth_user: app
"""


def _wait(condition, what):
    deadline = time.monotonic() + 90
    while True:
        with suppress(OSError, KeyError):
            if result := condition():
                return result
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.05)


class NatsServer:
    """One server process. Its store survives a restart."""

    process = None

    def __init__(self, folder, config, *, jetstream):
        self.folder = folder
        self.port = free_port()
        self.name = f"n{self.port}"
        self.url = f"nats://{HOST}:{self.port}"
        self.servers = self.primaries = [self]
        lines = [f"listen: {HOST}:{self.port}", f"server_name: {self.name}", *config]
        if jetstream:
            lines.append(f'jetstream {{ store_dir: "{folder}/store" }}')
        (folder / "nats.conf").write_text("\n".join(lines))

    def request(self, subject, body=None, *, user="app", timeout=30):
        """Send one request and return the decoded JSON response."""
        data = json.dumps(body).encode() if isinstance(body, dict) else body or b""
        inbox = f"_INBOX.{os.urandom(8).hex()}"
        login = json.dumps({"verbose": False, "user": user, "pass": user})
        lines = [f"CONNECT {login}", f"SUB {inbox} 1", f"PUB {subject} {inbox} {len(data)}"]
        with socket.create_connection((HOST, self.port), timeout) as sock:
            sock.sendall("\r\n".join([*lines, ""]).encode() + data + b"\r\n")
            with sock.makefile("rb") as reader:
                for line in reader:
                    if line.startswith(b"MSG"):
                        return json.loads(reader.read(int(line.split()[-1])))
        raise ConnectionResetError

    def api(self, operation, **body):
        return self.request(f"$JS.API.{operation}", body or None)

    def start(self):
        binary = os.environ.get("TEST_NATS_SERVER", BUILT if BUILT.exists() else "nats-server")
        log = self.folder / "nats.log"
        with log.open("w") as output:
            command = [binary, "-c", self.folder / "nats.conf"]
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=output)
        _wait(lambda: "Server is ready" in log.read_text() or not self.running, "NATS to start")
        assert self.running, log.read_text()

    @property
    def running(self):
        return self.process.poll() is None

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait(30)

    def restart(self):
        self.kill()
        self.start()

    def freeze(self):
        self.process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WNOWAIT)

    def thaw(self):
        self.process.send_signal(signal.SIGCONT)

    def drop_connections(self, *_kinds):
        query = {"acc": "APP", "server_name": self.name}
        found = self.request("$SYS.REQ.SERVER.PING.CONNZ", query, user="sys")
        for client in found["data"]["connections"]:
            subject = f"$SYS.REQ.SERVER.{found['server']['id']}.KICK"
            self.request(subject, {"cid": client["cid"]}, user="sys")

    def back_up(self):
        """Copy every server's store at one instant."""
        self.freeze()
        for server in self.servers:
            shutil.copytree(server.folder / "store", server.folder / "backup")
        self.thaw()

    def restore(self):
        """Restart from the copy that `back_up` made."""
        self.kill()
        for server in self.servers:
            shutil.rmtree(server.folder / "store")
            (server.folder / "backup").rename(server.folder / "store")
        self.start()


@contextmanager
def nats_server(*config, accounts=ACCOUNTS, jetstream=True):
    """Run one server; ``config`` holds lines of its configuration file."""
    with tempfile.TemporaryDirectory(prefix="nats-") as folder:
        server = NatsServer(Path(folder), (*config, accounts), jetstream=jetstream)
        try:
            server.start()
            yield server
        finally:
            server.kill()


class NatsCluster(NatsServer):
    """Three servers, with three replicas of each stream. The controls apply to all of them."""

    def __init__(self, servers):
        self.servers = self.primaries = servers
        self.url = f"nats://{','.join(f'{HOST}:{server.port}' for server in servers)}?replicas=3"
        # Placement fails until the meta leader has heard from every server.
        self.api("STREAM.CREATE.ready", name="ready", num_replicas=3)

    def api(self, operation, **body):
        """Repeat a request until it succeeds, which may take an election."""

        def attempt():
            server = next(server for server in self.servers if server.running)
            response = server.request(f"$JS.API.{operation}", body or None, timeout=2)
            return "error" not in response and response

        return _wait(attempt, operation)

    def find_leader(self, stream):
        running = {server.name: server for server in self.servers if server.running}
        info = f"STREAM.INFO.{stream}"
        return _wait(lambda: running[self.api(info)["cluster"]["leader"]], "an election")

    def start(self):
        for server in self.servers:
            server.start()
        self.find_leader("ready")
        self.api("INFO")  # only the meta leader responds, which can be elected later

    def kill(self):
        for server in self.servers:
            server.kill()

    def freeze(self):
        for server in self.servers:
            server.freeze()

    def thaw(self):
        for server in self.servers:
            server.thaw()

    def drop_connections(self, *_kinds):
        for server in self.servers:
            server.drop_connections()


@contextmanager
def nats_cluster(*config):
    """Run a `NatsCluster`; ``config`` applies to every server."""
    ports = [free_port() for _ in range(3)]
    routes = ", ".join(f'"nats://{HOST}:{port}"' for port in ports)
    blocks = [f'cluster {{ name: test, listen: "{HOST}:{p}", routes: [{routes}] }}' for p in ports]
    with ExitStack() as stack:
        yield NatsCluster([stack.enter_context(nats_server(block, *config)) for block in blocks])
