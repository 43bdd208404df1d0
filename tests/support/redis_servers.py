"""Real Redis deployments on private loopback ports.

Set ``TEST_REDIS_SERVER`` to run another binary, such as ``valkey-server``.
"""

from __future__ import annotations

import os
import signal
import subprocess
import tempfile
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import redis

from tests.support.ports import free_port

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


HOST = "127.0.0.1"
SERVICE = "tidegate"
SLOTS = 16384


def _wait(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + 60
    while True:
        with suppress(redis.RedisError):
            if condition():
                return
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.02)


class RedisServer:
    """One server process. It persists nothing unless configured to, or after ``SAVE``."""

    process: subprocess.Popen[bytes]

    def __init__(self, folder: Path, config: tuple[str, ...], *, sentinel: bool) -> None:
        self.folder = folder
        self.port = free_port()
        self.url = f"redis://{HOST}:{self.port}"
        self.primary = self
        self.primaries = [self]
        lines = [f"bind {HOST}", f"port {self.port}", f'dir "{folder}"', "logfile redis.log"]
        if not sentinel:
            lines += ['save ""', "repl-diskless-sync-delay 0"]
        (folder / "redis.conf").write_text("\n".join([*lines, *config, ""]))
        binary = os.environ.get("TEST_REDIS_SERVER", "redis-server")
        self._command = [binary, str(folder / "redis.conf"), *["--sentinel"] * sentinel]

    def command(self, *args: Any) -> Any:
        """Run one command and return the unprocessed RESP2 reply."""
        connection = redis.Connection(host=HOST, port=self.port, protocol=2, socket_timeout=30)
        try:
            connection.send_command(*args)
            return connection.read_response()
        finally:
            connection.disconnect()

    def start(self) -> None:
        self.process = subprocess.Popen(self._command, stdin=subprocess.DEVNULL)
        _wait(self._responds, "Redis to start")

    def _responds(self) -> bool:
        assert self.running, (self.folder / "redis.log").read_text()
        with suppress(redis.AuthenticationError):
            self.command("PING")
        return True

    @property
    def running(self) -> bool:
        return self.process.poll() is None

    def kill(self) -> None:
        self.process.kill()
        self.process.wait(30)

    def restart(self) -> None:
        """Kill the server if it runs, and start it on the same port."""
        self.kill()
        self.start()

    def freeze(self) -> None:
        self.process.send_signal(signal.SIGSTOP)

    def thaw(self) -> None:
        self.process.send_signal(signal.SIGCONT)

    def drop_connections(self, *kinds: str) -> None:
        """Close the ``normal`` or ``pubsub`` client connections; both by default."""
        for kind in kinds or ("normal", "pubsub"):
            self.command("CLIENT", "KILL", "TYPE", kind)

    def wait_for_replica(self) -> None:
        """Wait until a replica has everything written so far."""
        with redis.Redis(HOST, self.port, protocol=2) as client:
            pipeline = client.pipeline(transaction=False)
            _wait(lambda: pipeline.publish("sync", "").wait(1, 200).execute()[1], "replication")

    def stop_replication_to(self, replica: RedisServer) -> None:
        """Let the replica catch up, then disconnect it until its ``masterauth`` is cleared."""
        self.wait_for_replica()
        replica.command("CONFIG", "SET", "masterauth", "wrong")
        replica.command("CLIENT", "KILL", "TYPE", "master")


@contextmanager
def redis_server(*config: str, sentinel: bool = False) -> Iterator[RedisServer]:
    """Run a standalone server; ``config`` holds redis.conf lines such as ``"appendonly yes"``."""
    with tempfile.TemporaryDirectory(prefix="redis-") as folder:
        server = RedisServer(Path(folder), config, sentinel=sentinel)
        try:
            server.start()
            yield server
        finally:
            if hasattr(server, "process"):
                server.kill()


class _Deployment:
    """The controls of `RedisServer`, applied to every primary."""

    primaries: list[RedisServer]

    def kill(self) -> None:
        for server in self.primaries:
            server.kill()

    def restart(self) -> None:
        for server in self.primaries:
            server.restart()

    def freeze(self) -> None:
        for server in self.primaries:
            server.freeze()

    def thaw(self) -> None:
        for server in self.primaries:
            server.thaw()

    def drop_connections(self, *kinds: str) -> None:
        for server in self.primaries:
            server.drop_connections(*kinds)


class RedisSentinel(_Deployment):
    """A primary, a replica and a Sentinel. Only `failover` promotes, never a busy machine."""

    def __init__(self, primary: RedisServer, replica: RedisServer, sentinel: RedisServer) -> None:
        self.primaries = [primary]
        self.replica = replica
        self.sentinel = sentinel
        self.url = f"redis+sentinel://{HOST}:{sentinel.port}/{SERVICE}"
        self._monitor()

    @property
    def primary(self) -> RedisServer:
        return self.primaries[0]

    def _monitor(self) -> None:
        self.replica.command("REPLICAOF", HOST, self.primary.port)
        self.primary.wait_for_replica()
        with suppress(redis.ResponseError):
            self.sentinel.command("SENTINEL", "REMOVE", SERVICE)
        # One Sentinel cannot reach a quorum of two.
        self.sentinel.command("SENTINEL", "MONITOR", SERVICE, HOST, self.primary.port, 2)
        _wait(lambda: self.sentinel.command("SENTINEL", "REPLICAS", SERVICE), "replica discovery")

    def stop_replication(self) -> None:
        """Make the next `failover` lose everything written from now on."""
        self.primary.stop_replication_to(self.replica)

    def promote(self) -> None:
        """Have Sentinel promote the replica, and leave the old primary as it is."""
        _wait(lambda: self.sentinel.command("SENTINEL", "FAILOVER", SERVICE), "failover to start")
        query = ("SENTINEL", "GET-MASTER-ADDR-BY-NAME", SERVICE)
        _wait(lambda: int(self.sentinel.command(*query)[1]) == self.replica.port, "promotion")
        self.primaries, self.replica = [self.replica], self.primary
        self.primary.command("CONFIG", "SET", "masterauth", "")

    def failover(self, *, kill: bool = True, after_promotion: Callable[[], object] = bool) -> None:
        """Kill the primary, promote the replica, and make the old primary its replica."""
        if kill:
            self.primary.kill()
        self.promote()
        after_promotion()
        if kill:
            self.replica.start()
        self.replica.command("CONFIG", "SET", "masterauth", "")
        self._monitor()


@contextmanager
def redis_sentinel(*config: str) -> Iterator[RedisSentinel]:
    """Run a `RedisSentinel`; ``config`` applies to the primary and the replica."""
    with (
        redis_server(*config) as primary,
        redis_server(*config) as replica,
        redis_server(sentinel=True) as sentinel,
    ):
        yield RedisSentinel(primary, replica, sentinel)


class RedisCluster(_Deployment):
    """Three primaries that share the slots equally."""

    def __init__(self, primaries: list[RedisServer]) -> None:
        self.primaries = primaries
        self.url = "redis+cluster://" + ",".join(f"{HOST}:{server.port}" for server in primaries)
        for index, server in enumerate(primaries):
            first, end = (SLOTS * n // len(primaries) for n in (index, index + 1))
            server.command("CLUSTER", "ADDSLOTSRANGE", first, end - 1)
            server.command("CLUSTER", "SET-CONFIG-EPOCH", index + 1)
            self._introduce(server, primaries[:index])
        self._wait_until_ready()

    def _introduce(self, server: RedisServer, others: list[RedisServer]) -> None:
        for other in others:
            bus_port = other.command("CONFIG", "GET", "cluster-port")[1]
            server.command("CLUSTER", "MEET", HOST, other.port, bus_port)

    def _wait_until_ready(self) -> None:
        _wait(
            lambda: all(b"state:ok" in each.command("CLUSTER", "INFO") for each in self.primaries),
            "the cluster to form",
        )

    def restart(self) -> None:
        super().restart()
        self._wait_until_ready()

    @contextmanager
    def replica_of(self, primary: RedisServer) -> Iterator[RedisServer]:
        """Add a replica, which ``CLUSTER FAILOVER`` can promote."""
        with redis_server("cluster-enabled yes", f"cluster-port {free_port()}") as replica:
            self._introduce(replica, self.primaries)
            primary_id = primary.command("CLUSTER", "MYID")
            _wait(lambda: replica.command("CLUSTER", "REPLICATE", primary_id), "the handshake")
            _wait(lambda: b"state:ok" in replica.command("CLUSTER", "INFO"), "the replica to join")
            _wait(lambda: b"master_link_status:up" in replica.command("INFO"), "the initial sync")
            yield replica

    def owner(self, slot: int) -> RedisServer:
        ranges = self.primaries[0].command("CLUSTER", "SLOTS")
        port = next(entry[2][1] for entry in ranges if entry[0] <= slot <= entry[1])
        return next(server for server in self.primaries if server.port == port)

    def migrate(self, key: str | bytes, after_each_key: Callable[[], object] = bool) -> None:
        """Move the slot of ``key`` to the next primary, one key at a time."""
        slot = self.primaries[0].command("CLUSTER", "KEYSLOT", key)
        source = self.owner(slot)
        target = self.primaries[self.primaries.index(source) - 1]
        target_id = target.command("CLUSTER", "MYID")
        target.command("CLUSTER", "SETSLOT", slot, "IMPORTING", source.command("CLUSTER", "MYID"))
        source.command("CLUSTER", "SETSLOT", slot, "MIGRATING", target_id)
        while keys := source.command("CLUSTER", "GETKEYSINSLOT", slot, 1):
            source.command("MIGRATE", HOST, target.port, keys[0], 0, 30_000)
            after_each_key()
        for server in (target, source, *self.primaries):
            server.command("CLUSTER", "SETSLOT", slot, "NODE", target_id)


@contextmanager
def redis_cluster(*config: str) -> Iterator[RedisCluster]:
    """Run a `RedisCluster`; ``config`` applies to every server."""
    config = ("cluster-enabled yes", *config)
    with ExitStack() as stack:
        servers = [
            stack.enter_context(redis_server(f"cluster-port {free_port()}", *config))
            for _ in range(3)
        ]
        yield RedisCluster(servers)
