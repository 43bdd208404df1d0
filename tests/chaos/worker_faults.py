"""Faults of three workers on SQLite, which share the default history file."""

import time
from contextlib import contextmanager
from types import SimpleNamespace

from tests.chaos.deployment import RELAYED, SOURCE
from tests.chaos.faults import BEYOND_LEASE, BaseFaults, fault
from tests.chaos.live_deployment import LiveDeployment
from tests.chaos.oracle import Violation
from tests.chaos.processes import start


class PollingDeployment(LiveDeployment):
    site = "wsgi_site"
    mixes_tables = True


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
        if is_pure and deployment.query("SELECT 1 FROM tidegate_outbox_slot"):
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


class PollingWorkerFaults(WorkerFaults):
    deployment_class = PollingDeployment
