"""Rolling upgrades under load, from earlier commits."""

import json
import random
import time
from contextlib import ExitStack
from functools import partial

import pytest

from tests.chaos.checker import Checker
from tests.chaos.deployment import SOURCE, SUBSCRIPTIONS, Deployment
from tests.chaos.faults import RedisFaults
from tests.chaos.live_deployment import LiveDeployment
from tests.chaos.oracle import Loss
from tests.chaos.processes import check_out, start
from tests.chaos.programs.application import SLEEP_AFTER
from tests.chaos.sleep_faults import PostgresSleepFaults
from tests.chaos.worker_faults import WorkerFaults
from tests.support.redis_servers import redis_server
from tests.support.servers import wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

BEFORE_CHECKPOINTS = "b845c70"
BEFORE_SLEEP = "6d90cc0"
BEFORE_HISTORY_FILE = "a7f89c3"
BEFORE_LOG = "829b22e"


def restart_from(source, checker, *processes, loss=Loss.NONE):
    with checker.round(loss):
        for process in processes:
            process.source = source
            if process.popen:
                process.stop()
                start(process)
                checker.deployment.set_load(busy=True, touch=True)


@pytest.mark.parametrize("last", ["relays", "nodes"])
@pytest.mark.parametrize("live", ["broker", "http"])
def test_a_rolling_upgrade_loses_nothing(live, last, tmp_path):
    rng, released = random.Random(0), check_out(BEFORE_CHECKPOINTS, tmp_path)
    with redis_server() as broker, ExitStack() as stack:
        deployment = Deployment(stack, tmp_path, broker, source=released, live=live)
        for writer in deployment.writers:
            writer.env["CHAOS_LEGACY"] = "1"  # The release has no Live, gaps or order per channel.
        checker = Checker(deployment, rng)
        upgrade = partial(restart_from, SOURCE, checker)
        nodes, relays = deployment.nodes, deployment.relays
        early, late = (nodes, relays) if last == "relays" else (relays, nodes)
        upgrade(early[0], deployment.writers[0], deployment.workers[0])
        with checker.round(Loss.NONE):
            deployment.source = SOURCE
            deployment.run_command("db", "upgrade")
        upgrade(early[1])
        upgrade(late[0])
        upgrade(*deployment.workers[1:], deployment.writers[1])
        upgrade(late[1])

        # The new guarantees start without another restart of the relays.
        wait_until(deployment.find_active_relay, 90)
        for writer in deployment.writers:
            del writer.env["CHAOS_LEGACY"]
        upgrade(*deployment.writers)
        with checker.round(Loss.TAIL):
            RedisFaults(deployment, rng).restore_backup()


def test_live_applications_that_sleep_work_beside_those_that_do_not(tmp_path):
    rng, released = random.Random(0), check_out(BEFORE_SLEEP, tmp_path)
    with PostgresSleepFaults.run_broker() as broker, ExitStack() as stack:
        deployment = LiveDeployment(stack, tmp_path, broker, source=released)
        faults, checker = PostgresSleepFaults(deployment, rng), Checker(deployment, rng)
        upgrade = partial(restart_from, SOURCE, checker)
        nodes = deployment.nodes

        def leave_and_resume_on(node, *, killed=()):
            """The new nodes fall asleep, while the old ones keep the database busy."""
            with checker.quiet_round(Loss.NONE, [node]):
                time.sleep(SLEEP_AFTER + 3)
                for process in killed:
                    process.kill()
                faults.write_elsewhere()
                if killed:
                    faults.resume_on(node)
                    start(*killed)

        upgrade(nodes[0])
        leave_and_resume_on(nodes[0])
        with checker.round(Loss.NONE):
            deployment.source = SOURCE
            deployment.run_command("db", "upgrade")
        upgrade(nodes[1], deployment.writers[0])
        leave_and_resume_on(nodes[2])
        leave_and_resume_on(nodes[1], killed=[nodes[2]])
        upgrade(nodes[2])

        # One writer is still old.
        faults.run_round(checker, ["write_elsewhere", "kill_backends", "commit_after_sleep"])
        restart_from(released, checker, nodes[0])  # a rollback
        leave_and_resume_on(nodes[0])
        upgrade(nodes[0], deployment.writers[1])
        faults.run_round(checker, ["restore_backup"])


def test_workers_on_sqlite_change_to_the_history_file_with_one_resync(tmp_path):
    rng, released = random.Random(0), check_out(BEFORE_HISTORY_FILE, tmp_path)
    with WorkerFaults.run_broker() as broker, ExitStack() as stack:
        deployment = LiveDeployment(stack, tmp_path, broker, source=released)
        owner, *others = deployment.nodes
        # Only one of the old workers serves, so direct publishes have to go there.
        deployment.publisher.arguments[-1] = json.dumps({owner.name: deployment.urls[owner.name]})
        deployment.processes = [
            process for process in deployment.processes if process not in others
        ]
        checker = Checker(deployment, rng)
        start(*others)
        deployment.processes += others
        restart_from(SOURCE, checker, others[0])
        restart_from(SOURCE, checker, owner, loss=Loss.ANY)  # The other old one must not take over.
        restart_from(SOURCE, checker, others[1], *deployment.writers)
        WorkerFaults(deployment, rng).run_round(checker, ["kill_all"])
        assert checker.oracle.resyncs.total() == sum(map(len, SUBSCRIPTIONS))  # one per channel


def test_workers_on_sqlite_change_to_the_log_without_a_resync(tmp_path):
    rng, released = random.Random(0), check_out(BEFORE_LOG, tmp_path)
    with WorkerFaults.run_broker() as broker, ExitStack() as stack:
        deployment = LiveDeployment(stack, tmp_path, broker, source=released)
        checker = Checker(deployment, rng)
        for process in *deployment.nodes, *deployment.writers:
            restart_from(SOURCE, checker, process)

        def has_no_relay():
            return not deployment.query("SELECT 1 FROM tidegate_outbox_relay")

        # The relays for the old writers' rows must stop first. A killed relay's row only expires.
        wait_until(has_no_relay, 60)
        WorkerFaults(deployment, rng).run_round(checker, ["kill_all"])
        wait_until(has_no_relay, 60)
        restart_from(released, checker, deployment.nodes[0])  # a rollback keeps the history


def test_an_old_relay_that_overtakes_the_log_causes_a_resync(tmp_path):
    rng, released = random.Random(0), check_out(BEFORE_LOG, tmp_path)
    with WorkerFaults.run_broker() as broker, ExitStack() as stack:
        deployment = LiveDeployment(stack, tmp_path, broker, source=released)
        checker = Checker(deployment, rng)
        wait_until(deployment.find_active_relay, 60)
        relay = deployment.find_active_relay()
        first, second = (node for node in deployment.nodes if node is not relay)
        restart_from(SOURCE, checker, first)
        checker.oracle.may_overtake = True
        for process in deployment.writers[0], second, deployment.writers[1]:
            restart_from(SOURCE, checker, process, loss=Loss.ANY)
        checker.oracle.may_overtake = False
        restart_from(SOURCE, checker, relay)  # no resync follows the last old writer
        WorkerFaults(deployment, rng).run_round(checker, ["kill_all"])
