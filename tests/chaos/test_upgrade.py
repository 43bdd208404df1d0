"""Rolling upgrades under load, from the last release."""

import random
import time
from contextlib import ExitStack
from functools import partial

import pytest

from tests.chaos.checker import Checker
from tests.chaos.deployment import SOURCE, Deployment
from tests.chaos.faults import RedisFaults
from tests.chaos.live_deployment import LiveDeployment
from tests.chaos.oracle import Loss
from tests.chaos.processes import start
from tests.chaos.programs.application import SLEEP_AFTER
from tests.chaos.sleep_faults import PostgresSleepFaults
from tests.chaos.worker_faults import WorkerFaults
from tests.support.redis_servers import redis_server
from tests.support.releases import LAST_RELEASE, check_out
from tests.support.servers import wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


def restart_from(source, checker, *processes):
    with checker.round(Loss.NONE):
        for process in processes:
            process.source = source
            if process.popen:
                process.stop()
                start(process)
                checker.deployment.set_load(busy=True, touch=True)


@pytest.mark.parametrize("last", ["relays", "nodes"])
@pytest.mark.parametrize("live", ["broker", "http"])
def test_a_rolling_upgrade_loses_nothing(live, last, tmp_path):
    rng = random.Random(0)
    released = check_out(LAST_RELEASE, tmp_path)
    with redis_server() as broker, ExitStack() as stack:
        deployment = Deployment(stack, tmp_path, broker, source=released, live=live)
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

        wait_until(deployment.find_active_relay, 90)
        with checker.round(Loss.TAIL):
            RedisFaults(deployment, rng).restore_backup()


def test_live_applications_sleep_and_wake_beside_those_of_the_last_release(tmp_path):
    rng = random.Random(0)
    released = check_out(LAST_RELEASE, tmp_path)
    with PostgresSleepFaults.run_broker() as broker, ExitStack() as stack:
        deployment = LiveDeployment(stack, tmp_path, broker, source=released)
        faults, checker = PostgresSleepFaults(deployment, rng), Checker(deployment, rng)
        upgrade = partial(restart_from, SOURCE, checker)
        nodes = deployment.nodes

        def leave_and_resume_on(node, *, killed=()):
            """The nodes fall asleep before the next write."""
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


def test_workers_on_sqlite_upgrade_and_roll_back_without_a_resync(tmp_path):
    rng = random.Random(0)
    released = check_out(LAST_RELEASE, tmp_path)
    with WorkerFaults.run_broker() as broker, ExitStack() as stack:
        deployment = LiveDeployment(stack, tmp_path, broker, source=released)
        checker = Checker(deployment, rng)
        for process in *deployment.nodes, *deployment.writers:
            restart_from(SOURCE, checker, process)
        WorkerFaults(deployment, rng).run_round(checker, ["kill_all"])
        assert not deployment.query("SELECT 1 FROM tidegate_outbox_relay")
        restart_from(released, checker, deployment.nodes[0])  # a rollback keeps the history
