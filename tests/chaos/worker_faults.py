"""Faults of three workers on SQLite, which share the default history file."""

import os
import secrets
import signal
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

from tests.chaos.deployment import RELAYED, SOURCE
from tests.chaos.faults import BEYOND_LEASE, BaseFaults, fault
from tests.chaos.live_deployment import LiveDeployment
from tests.chaos.oracle import Violation
from tests.chaos.processes import TIMEOUT, start
from tests.support.servers import wait_until


def list_readers(nodes):
    """Return the ids of the child processes that read the database for these nodes."""
    parents = {f"PPid:\t{node.popen.pid}" for node in nodes}
    readers = []
    for status in Path("/proc").glob("[0-9]*/status"):
        with suppress(OSError):  # it has exited
            is_child = parents & set(status.read_text(errors="replace").splitlines())
            if is_child and b"sqlite_process" in status.with_name("cmdline").read_bytes():
                readers.append(int(status.parent.name))
    return readers


class PollingDeployment(LiveDeployment):
    site = "wsgi_site"
    mixes_tables = True


class UnpooledDeployment(LiveDeployment):
    is_pooled = False


class UnpooledPollingDeployment(PollingDeployment):
    is_pooled = False


class WorkerFaults(BaseFaults):
    """None of them excuses a resync."""

    deployment_class = LiveDeployment

    @staticmethod
    @contextmanager
    def run_broker():
        yield SimpleNamespace(url="sqlite:///unused")  # `Live` chooses the file

    def run_round(self, checker, names):
        super().run_round(checker, names)
        deployment = self.deployment
        is_pure = deployment.source == SOURCE and not deployment.mixes_tables
        if is_pure and deployment.query("SELECT 1 FROM tidegate_relay_schema"):
            raise Violation("background write: a relay has registered in the database")

    def _pick_node(self):
        return self.rng.choice(self.deployment.nodes)

    def _find_relay(self):
        return self.deployment.find_active_relay() or self._pick_node()

    @fault(2)
    def kill_node(self):
        with self._killed(self._pick_node()):
            self._pause()

    @fault(3)
    def kill_relay(self):
        with self._killed(self._find_relay()):
            self._wait_for_backlog()  # Another worker has to take over.

    @fault(2)
    def kill_all(self):
        with self._killed(*self.deployment.nodes):
            self._pause()

    @fault(1)
    def restart_all(self):
        for node in self.deployment.nodes:
            node.stop()
        start(*self.deployment.nodes)

    @fault(1)
    def rolling_restart(self):
        for node in self._shuffle_running(self.deployment.nodes):
            node.stop()
            start(node)

    @fault(2)
    def freeze_node(self):
        with self._pick_node().frozen():
            self._pause(3, 0.5)

    @fault(1)
    def freeze_relay(self):
        with self._find_relay().frozen():
            time.sleep(BEYOND_LEASE)

    @fault(1)
    def write_after_sleep(self):
        self.deployment.set_load(busy=False)
        self.deployment.fall_asleep()
        for channel in RELAYED:
            self.deployment.commit(channel)
        self.deployment.set_offline([], nodes=[self._pick_node()])
        self._wait_for_backlog()
        self.deployment.set_offline([])
        self.deployment.set_load(busy=True)

    @fault(2)
    def kill_reader(self):
        wait_until(lambda: list_readers(self.deployment.nodes), TIMEOUT)
        for pid in list_readers(self.deployment.nodes):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self._wait_for_backlog()

    @fault(2)
    def download_database(self):
        """Every worker loses its locks, and no other process of the application has any.

        Without Tidegate, no connection would close beside a pooled one, so no commit is lost.
        """
        deployment = self.deployment
        deployment.set_load(busy=False)
        with deployment.members.stopped():
            self._commit_around_download()
        deployment.set_load(busy=True)

    def _commit_around_download(self):
        deployment = self.deployment
        committed = []

        def commit_in_each_node():
            for node in deployment.nodes:
                committed.append(secrets.token_hex(6))
                deployment.commit_in(node, RELAYED[0], "live.publish", event_id=committed[-1])
                time.sleep(0.3)  # long enough for every worker to read it

        commit_in_each_node()  # so that each pool has a connection, and a lock
        # After an earlier download, the workers have no locks and the writers may be unconnected.
        # The checker's connection would then seem to be the last, and closing it would delete the
        # WAL. So a writer connects first.
        deployment.commit(RELAYED[0])
        deployment.engine.dispose()
        with self._killed(*deployment.writers):
            for node in deployment.nodes:
                deployment.download_in(node)
            commit_in_each_node()
            commit_in_each_node()
        stored = {event_id for (event_id,) in deployment.query("SELECT id FROM changes")}
        if lost := set(committed) - stored:
            raise Violation(f"lost commits: {len(lost)} of {len(committed)}")
        if (problems := deployment.query("PRAGMA integrity_check")) != [("ok",)]:
            raise Violation(f"corrupt database: {problems}")


class PollingWorkerFaults(WorkerFaults):
    deployment_class = PollingDeployment


class UnpooledWorkerFaults(WorkerFaults):
    deployment_class = UnpooledDeployment


class UnpooledPollingWorkerFaults(WorkerFaults):
    deployment_class = UnpooledPollingDeployment
