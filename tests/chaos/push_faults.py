"""Faults of three gunicorn servers on PostgreSQL, whose workers stream with ``wsgi_push``."""

import os
import signal
from contextlib import suppress

import httpx

from tests.chaos.deployment import RELAYED
from tests.chaos.faults import BaseFaults, PostgresFaults, fault
from tests.chaos.live_deployment import LiveDeployment
from tests.chaos.processes import TIMEOUT, start
from tests.support.servers import wait_until


class PushDeployment(LiveDeployment):
    """Two servers have a sync worker, and one has a gthread worker."""

    site = "push_site"

    def _add_services(self, live):
        super()._add_services(live)
        for node, threads in zip(self.nodes, ("1", "1", "4"), strict=True):
            node.env["CHAOS_THREADS"] = threads

    def find_worker(self, node):
        """Return the id of the process that answers, or ``None`` if it has just ended."""
        with suppress(httpx.TransportError):
            url = f"{self.urls[node.name]}/pid"
            return int(httpx.get(url, timeout=TIMEOUT, trust_env=False).text)
        return None

    def is_streaming(self, node):
        url = f"{self.urls[node.name]}/v1/stream?channel={RELAYED[0]}"
        with (
            suppress(httpx.TransportError),
            httpx.stream("GET", url, timeout=TIMEOUT, trust_env=False) as response,
        ):
            for line in response.iter_lines():
                if line.startswith("data:"):
                    return "stream_open" in line and '"poll":true' not in line
        return False


class PushFaults(BaseFaults):
    """None of them excuses a resync."""

    deployment_class = PushDeployment
    run_broker = PostgresFaults.run_broker

    def run_round(self, checker, names):
        super().run_round(checker, names)
        for node in self.deployment.nodes:  # Polls would satisfy the oracle too.
            wait_until(lambda node=node: self.deployment.is_streaming(node), TIMEOUT)

    def _pick_node(self):
        return self.rng.choice(self.deployment.nodes)

    def _signal_worker(self, node, number):
        if pid := self.deployment.find_worker(node):
            with suppress(ProcessLookupError):  # It has reached its request limit.
                os.kill(pid, number)

    def _request_until_replaced(self, node, pid):
        wait_until(lambda: self.deployment.find_worker(node) not in (None, pid), TIMEOUT)

    @fault(2)
    def terminate_worker(self):
        self._signal_worker(self._pick_node(), signal.SIGTERM)

    @fault(1)
    def terminate_server(self):
        node = self._pick_node()
        node.stop()
        start(node)

    @fault(2)
    def reload_server(self):
        self._pick_node().popen.send_signal(signal.SIGHUP)
        self._pause()

    @fault(1)
    def reload_all(self):
        for node in self.deployment.nodes:
            node.popen.send_signal(signal.SIGHUP)
        self._pause()

    @fault(3)
    def kill_worker(self):
        self._signal_worker(self._pick_node(), signal.SIGKILL)

    @fault(1)
    def kill_all(self):
        with self._killed(*self.deployment.nodes):
            self._pause()

    @fault(2)
    def reach_max_requests(self):
        node = self._pick_node()
        self._request_until_replaced(node, self.deployment.find_worker(node))
