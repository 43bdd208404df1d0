"""Faults of `Live` applications. Each starts when every process is asleep and no client is left."""

import time
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace

from tests.chaos.deployment import ALL_CLIENTS, DIRECT, RELAYED
from tests.chaos.faults import BEYOND_LEASE, SKIP_IDS, BaseFaults, PostgresFaults, fault
from tests.chaos.live_deployment import LiveDeployment
from tests.chaos.oracle import Loss
from tests.chaos.processes import start
from tests.chaos.programs.application import SLEEP_AFTER
from tests.chaos.programs.writer import SQL_APIS
from tidegate.events.outbox.notifier import NOTIFY_CHANNEL


class SleepFaults(BaseFaults):
    deployment_class = LiveDeployment

    def run_round(self, checker, names):
        # Clients resume on only some nodes, which must not depend on those that sleep on.
        with checker.quiet_round(self._find_loss(names), self._pick_nodes()):
            for name in names:
                self.deployment.fall_asleep()
                getattr(self, name)()

    def resume_on(self, node):
        """Connect every client to one node, and wait until the outbox is relayed."""
        self.deployment.set_offline([], nodes=[node])
        self._wait_for_backlog()
        self._pause()  # Most clients receive the events.

    def _write(self, apis=None):
        """Commit to every channel from processes that do not serve.

        Unless the caller chooses the APIs, as to wake nobody, the memberships change too.
        """
        if not apis and self.deployment.members:
            self.deployment.members.change()
        apis = apis or self.deployment.apis
        for channel in RELAYED:
            self.deployment.commit(channel, writer=self.rng.randrange(2), api=self.rng.choice(apis))

    def _pick_nodes(self):
        nodes = self._shuffle_running(self.deployment.nodes)
        return nodes[: self.rng.randint(1, len(nodes))]

    @fault(2)
    def write_elsewhere(self):
        self._write()

    @fault(1)
    def write_in_worker(self):
        for channel in RELAYED:
            api = self.rng.choice(["live.publish", "live.watch"])
            self.deployment.commit_in(self.rng.choice(self.deployment.nodes), channel, api)

    @fault(1)
    def use_while_falling_asleep(self):
        for _ in range(3):
            self.deployment.set_offline([])
            self._pause()
            self.deployment.set_offline(ALL_CLIENTS)
            time.sleep(SLEEP_AFTER + self.rng.uniform(0, 1.2))  # It is checked once a second.
            self._write()


class SqliteSleepFaults(SleepFaults):
    @staticmethod
    @contextmanager
    def run_broker():
        yield SimpleNamespace(url="memory:")

    @fault(1, Loss.ANY)
    def kill_node(self):
        """Its history is lost with its memory."""
        with self._killed(*self.deployment.nodes):
            self._write()

    @fault(1)
    def start_standby(self):
        """A second process must not take over from one that sleeps, and so renews no lease."""
        standby = self.deployment.standby
        start(standby)
        self._write()
        self.deployment.set_offline([], nodes=[standby])
        time.sleep(BEYOND_LEASE)
        standby.stop()

    @fault(1, Loss.ANY)
    def replace_node(self):
        """It has to take over once that process is dead."""
        standby = self.deployment.standby
        start(standby)
        with self._killed(*self.deployment.nodes):
            self._write()
            self.resume_on(standby)
        standby.stop()


class PostgresSleepFaults(SleepFaults):
    run_broker = PostgresFaults.run_broker

    def _lose_relayed_rows(self, back_up, restore):
        """Rows are relayed after the backup, and unsent again after the restore."""
        self._write(SQL_APIS)  # They wake nobody, so they stay in the outbox.
        back_up()
        self.deployment.publisher.send(once=DIRECT, busy=[])  # These need a resync instead.
        self.deployment.publisher.wait_until_ready()
        self.resume_on(self.rng.choice(self.deployment.nodes))
        self.deployment.fall_asleep()
        restore()

    @fault(2)
    def write_in_sql(self):
        """No notification announces these rows."""
        self._write(SQL_APIS)

    @fault(1)
    def notify(self):
        """A notification gets the rows relayed without a client."""
        self._write(SQL_APIS)
        self.deployment.query(f"NOTIFY {NOTIFY_CHANNEL}")
        self._wait_for_backlog()

    @fault(1)
    def commit_after_sleep(self):
        """A transaction stays open while later rows are relayed and the processes sleep again."""
        deployment = self.deployment
        deployment.commit(RELAYED[-1], api="bus.publish", shape="single", hold=True)
        deployment.query(SKIP_IDS)
        deployment.commit(RELAYED[0], writer=1, api="tidegate_publish")
        self.resume_on(self.rng.choice(deployment.nodes))
        time.sleep(1.5)  # The relay raises its read floor.
        deployment.fall_asleep()
        deployment.writers[0].send()
        deployment.writers[0].wait_until_ready()
        deployment.commit(RELAYED[-1], api="bus.publish", shape="single")

    @fault(2)
    def kill_node(self):
        with self._killed(*self._pick_nodes()):
            self._write()

    @fault(1)
    def stop_node(self):
        for node in self._pick_nodes():
            node.stop()
            self._write(SQL_APIS)
            start(node)

    @fault(1)
    def freeze_other_nodes(self):
        """One node has to relay every row, whichever held the claims before."""
        node, *others = self._shuffle_running(self.deployment.nodes)
        with ExitStack() as stack:
            for other in others:
                stack.enter_context(other.frozen())
            self._write()
            self.resume_on(node)

    @fault(2)
    def restart_database(self):
        self.deployment.database.stop()
        if self.rng.random() < 0.5:  # The processes try to wake meanwhile.
            self.deployment.set_offline([])
        self._pause(2, 0.5)
        self.deployment.database.start()
        self._write()

    @fault(2)
    def kill_backends(self):
        self.broker.kill_backends()
        self.deployment.fall_asleep()  # A node that has published directly checks for losses.
        self._write()

    @fault(1)
    def restore_current_backup(self):
        """Nothing is lost, although every table is new."""
        self.broker.dump()
        self.broker.restore_dump()
        self._write()

    @fault(1, Loss.TAIL)
    def restore_backup(self):
        self._lose_relayed_rows(self.broker.dump, self.broker.restore_dump)

    @fault(1, Loss.TAIL)
    def promote_lagging_standby(self):
        self._lose_relayed_rows(self.broker.create_standby, self.broker.promote_standby)
