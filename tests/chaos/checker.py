"""Runs rounds of faults under load, and gives the oracle everything that the processes saw."""

import time
from collections import Counter
from contextlib import contextmanager
from itertools import product

from tests.chaos.deployment import ALL_CLIENTS, DIRECT, RELAYED, SUBSCRIPTIONS
from tests.chaos.member_oracle import MemberOracle
from tests.chaos.oracle import Loss, Oracle, Violation
from tests.chaos.processes import start
from tests.chaos.programs.application import MAX_EVENT_BYTES
from tests.chaos.programs.memberships import FIRST_TEAMS
from tests.chaos.programs.writer import APIS, SHAPES
from tidegate.events.outbox.log import IS_LOGGED

STALL_SECONDS = 90
LOSS_CHECK_SECONDS = 6  # a node looks for its lost direct publishes every 5 s
NEW_CHANGES = """
SELECT id, api, padding <> '' FROM changes WHERE channel = :channel AND number > :known
ORDER BY number
"""
OUTBOX_ROWS = "SELECT status, count(*) FROM tidegate_outbox GROUP BY status"
REJECTED_IN_LOG = f"""
SELECT count(*) FROM tidegate_outbox_history WHERE {IS_LOGGED} AND length(frame) > {MAX_EVENT_BYTES}
"""


class Checker:
    """Starts a deployment and raises `Violation` in the first round that breaks the guarantee."""

    def __init__(self, deployment, rng):
        self.deployment, self.rng = deployment, rng
        self.oracle = Oracle(SUBSCRIPTIONS, deployment.groups, DIRECT)
        self.member_oracle = MemberOracle(FIRST_TEAMS) if deployment.members else None
        self.active_relays = Counter()
        deployment.start()
        # The random load of a short run could miss some of these.
        for api, shape in product(APIS, SHAPES):
            deployment.commit(rng.choice(RELAYED), api=api, shape=shape)
        self._settle(final=True)

    @contextmanager
    def round(self, loss):
        """Run the block under load, with a third of the clients and one consumer group offline."""
        deployment = self.deployment
        first = self.rng.randrange(0, len(SUBSCRIPTIONS), 3)
        offline = range(first, first + 3)
        workers = deployment.groups.get("audit", [])
        nodes = {node: node.popen for node in deployment.nodes}
        if relay := deployment.find_active_relay():
            self.active_relays[relay.name.rpartition("-")[0]] += 1
        deployment.set_offline(offline)
        deployment.set_load(busy=True, touch=True)
        for worker in workers:
            worker.stop()
        yield
        deployment.set_offline([])
        start(*workers)
        stopped = [node.name for node, popen in nodes.items() if node.popen is not popen]
        self.oracle.start_round(loss, offline, stopped)
        earlier_resyncs = self.oracle.resyncs.copy()
        # Recovery must not need a later event.
        self._settle(final=False)
        resyncs = self.oracle.resyncs - earlier_resyncs
        if resyncs["event_lost (direct)"] or resyncs["history_rewound (direct)"]:
            # One resync satisfies a client, but each node reports its own lost publishes.
            # The other node's report belongs to this round too.
            time.sleep(LOSS_CHECK_SECONDS)
        # One more event per channel keeps late resyncs and duplicates out of the next round.
        self._settle(final=True)

    @contextmanager
    def quiet_round(self, loss, nodes=None):
        """Run the block after some load. Clients then resume on ``nodes``; by default on any."""
        deployment = self.deployment
        deployment.set_offline(range(0, len(SUBSCRIPTIONS), 2))
        deployment.set_load(busy=True, touch=True)
        time.sleep(self.rng.uniform(0, 0.5))
        deployment.set_offline(ALL_CLIENTS)
        deployment.set_load(busy=False)
        self.oracle.start_round(Loss.NONE, (), ())
        self._read_truth()
        self._check_records()
        yield
        deployment.set_offline([], nodes)
        self.oracle.start_round(loss, ALL_CLIENTS, ())
        self._settle(final=False)
        deployment.set_offline([])
        self._settle(final=True)

    def _settle(self, *, final):
        deployment, oracle = self.deployment, self.oracle
        deployment.set_load(busy=False, touch=final)
        if final and deployment.members:
            # No fault follows this change, so only its event can end the member's stream.
            deployment.members.change()
        self._read_truth()
        progress = deadline = None
        while True:
            self._check_records()
            outstanding = list(oracle.find_outstanding(final=final))
            if self.member_oracle:
                outstanding += self.member_oracle.find_outstanding()
            if final and not outstanding:
                outstanding = list(oracle.find_unsettled_rows(self._count_rows()))
            if not outstanding:
                return
            if progress != (arrived := oracle.totals["delivered"] + oracle.totals["handled"]):
                progress, deadline = arrived, time.monotonic() + STALL_SECONDS
            if time.monotonic() > deadline:
                raise Violation("\n".join(outstanding))
            time.sleep(0.1)

    def _count_rows(self):
        """Count the outbox's rows by status. In the log, a rejected event leaves no dead row."""
        deployment = self.deployment
        counts = Counter(dict(deployment.query(OUTBOX_ROWS)))
        if deployment.uses_log:
            ((rejected,),) = deployment.query(REJECTED_IN_LOG)
            counts += Counter(dead=rejected, pending=deployment.count_unread())
        return counts

    def _read_truth(self):
        deployment, oracle = self.deployment, self.oracle
        for channel in RELAYED:
            known = len(oracle.numbers[channel])
            changes = deployment.query(NEW_CHANGES, channel=channel, known=known)
            for event_id, api, rejected in changes:
                oracle.expect(channel, event_id, handled=api == "bus.publish", rejected=rejected)
        for acknowledgement in deployment.publisher.read_records():
            oracle.expect(*acknowledgement)

    def _check_records(self):
        for process in self.deployment.processes:
            process.check_alive()
        checks = {"event": self.oracle.check_event, "resync": self.oracle.check_resync}
        for client, frames, problems in self.deployment.clients.read_records():
            if problems:
                raise Violation(f"broken continuity: client {client}: {problems[0]}")
            for kind, *fields in frames:
                checks[kind](client, *fields)
        for group, workers in self.deployment.groups.items():
            for worker in workers:
                for event_id in worker.read_records():
                    self.oracle.check_handled(group, event_id)
        if self.member_oracle:
            for method, *arguments in self.deployment.members.process.read_records():
                getattr(self.member_oracle, method)(*arguments)
