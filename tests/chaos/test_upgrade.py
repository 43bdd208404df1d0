"""A rolling upgrade under load, from the last commit before relay checkpoints."""

import random
import subprocess
from contextlib import ExitStack

import pytest

from tests.chaos.checker import Checker
from tests.chaos.deployment import SOURCE, Deployment
from tests.chaos.faults import RedisFaults
from tests.chaos.oracle import Loss
from tests.chaos.processes import ROOT, start
from tests.redis_servers import redis_server
from tests.servers import wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

RELEASE = "b845c70"


@pytest.fixture(scope="module")
def released_source(tmp_path_factory):
    folder = tmp_path_factory.mktemp("release")
    archive = subprocess.check_output(["git", "archive", RELEASE, "src"], cwd=ROOT)
    subprocess.run(["tar", "-x"], input=archive, cwd=folder, check=True)
    return folder / "src"


@pytest.mark.parametrize("last", ["relays", "nodes"])
@pytest.mark.parametrize("live", ["broker", "http"])
def test_a_rolling_upgrade_loses_nothing(live, last, released_source, tmp_path):
    rng = random.Random(0)
    with redis_server() as broker, ExitStack() as stack:
        deployment = Deployment(stack, tmp_path, broker, source=released_source, live=live)
        for writer in deployment.writers:
            writer.env["CHAOS_LEGACY"] = "1"  # The release has no Live, gaps or order per channel.
        checker = Checker(deployment, rng)

        def upgrade(*processes):
            with checker.round(Loss.NONE):
                for process in processes:
                    process.source = SOURCE
                    if process.popen:
                        process.stop()
                        start(process)
                        deployment.set_load(busy=True, touch=True)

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
