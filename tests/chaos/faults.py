"""The faults of each kind of deployment. A fault returns when its servers are running again."""

import secrets
import sqlite3
import tempfile
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import psycopg
import redis

from tests.chaos.deployment import DIRECT, RELAYED, Deployment
from tests.chaos.oracle import Loss
from tests.chaos.processes import TIMEOUT, start
from tests.support.nats_servers import nats_cluster
from tests.support.postgres_servers import postgres_broker
from tests.support.redis_servers import redis_cluster, redis_sentinel, redis_server
from tests.support.servers import wait_until

BEYOND_BROKER_TIMEOUT = 7
BEYOND_LEASE = 13
SKIP_IDS = """
SELECT count(nextval(pg_get_serial_sequence('tidegate_outbox', 'id'))) FROM generate_series(1, 5000)
"""


def fault(weight, loss=Loss.NONE):
    """Mark a method as a fault, with its relative frequency."""

    def mark(method):
        method.weight, method.loss = weight, loss
        return method

    return mark


class BaseFaults:
    """A leg of the checker. A subclass adds `run_broker` and its faults."""

    deployment_class = Deployment
    quiet = False
    """Whether the load stops before writes are lost, so that no later event reveals the loss."""

    def __init__(self, deployment, rng):
        self.deployment, self.broker, self.rng = deployment, deployment.broker, rng

    def run_round(self, checker, names):
        with checker.round(self._find_loss(names)):
            for name in names:
                time.sleep(self.rng.uniform(0, 0.4))
                getattr(self, name)()

    def _find_loss(self, names):
        return max(getattr(self, name).loss for name in names)

    def _pause(self, longest=0, chance=0.0):
        time.sleep(longest if self.rng.random() < chance else self.rng.uniform(0.1, 0.8))

    def _shuffle_running(self, processes):
        return [each for each in self.rng.sample(processes, len(processes)) if each.popen]

    def _wait_for_backlog(self):
        """Wait until the rows that are committed by now are relayed or dead."""
        query = self.deployment.query
        ((last,),) = query("SELECT coalesce(max(id), 0) FROM tidegate_outbox")
        backlog = "SELECT 1 FROM tidegate_outbox WHERE status <> 'dead' AND id <= :last"
        wait_until(lambda: not query(backlog, last=last), TIMEOUT)
        ((last,),) = query("SELECT coalesce(max(id), 0) FROM tidegate_outbox_history")
        wait_until(lambda: not self.deployment.count_unread(last), TIMEOUT)

    @contextmanager
    def _killed(self, *processes):
        for process in processes:
            process.kill()
        yield
        start(*processes)


class Faults(BaseFaults):
    """Faults under load. A subclass adds `_back_up` and `_restore`."""

    def _find_relay(self):
        return self.deployment.find_active_relay() or self.deployment.relays[0]

    def _write_tail(self):
        """Send the events that the fault is about to lose, on every channel."""
        self.deployment.set_load(busy=not self.quiet, touch=True)
        time.sleep(self.rng.uniform(0.4, 0.8))

    @contextmanager
    def _during_burst(self, *, direct=False):
        """Have writes in flight when the block starts, which the light load rarely does."""
        sender = self.deployment.publisher if direct else self.deployment.writers[0]
        channels = [] if self.quiet else (DIRECT if direct else RELAYED)[:-1]
        sender.send(once=channels * (50 if direct else 10), busy=channels)
        time.sleep(0.02 if direct else self.rng.uniform(0.05, 0.25))
        yield
        sender.wait_until_ready()

    def _fail_send(self, failure):
        """Return once the send has begun to fail, with another event behind it. See `service`."""
        channel, event_id = self.rng.choice(RELAYED), f"{failure}-{secrets.token_hex(6)}"
        self.deployment.commit(channel, api="bus.publish", shape="single", event_id=event_id)
        wait_until((self.deployment.folder / event_id).exists, TIMEOUT)
        self.deployment.commit(channel, shape="single")

    @fault(1)
    def lose_request(self):
        """A send times out, and the broker has not stored it."""
        self._fail_send("request")

    @fault(1)
    def lose_response(self):
        """A send times out after the broker has accepted it."""
        self._fail_send("response")

    @fault(1)
    def fail_send(self):
        """A send raises an error, so its rows wait for a retry."""
        self._fail_send("error")

    @fault(1)
    def long_transaction(self):
        """An event commits long after thousands of higher ids, and just before its successor."""
        deployment = self.deployment
        deployment.commit(RELAYED[-1], api="bus.publish", shape="single", hold=True)
        concurrent = deployment.engine.name == "postgresql"  # SQLite has one writer at a time.
        if concurrent:
            deployment.query(SKIP_IDS)
        for _ in range(3):  # The relay considers raising its read floor once a second.
            if concurrent:
                deployment.commit(RELAYED[0], writer=1, api="bus.publish")
                self._wait_for_backlog()
            time.sleep(0.5)
        deployment.writers[0].send()
        deployment.writers[0].wait_until_ready()
        deployment.commit(RELAYED[-1], api="bus.publish", shape="single")
        self._wait_for_backlog()  # After another fault, a new relay would start from the beginning.

    @fault(1)
    def kill_node(self):
        with self._killed(self.rng.choice(self.deployment.nodes)):
            self._pause()

    @fault(2)
    def kill_relay(self):
        with self._during_burst(), self._killed(self._find_relay()):
            self._pause()

    @fault(1)
    def kill_worker(self):
        with self._during_burst(), self._killed(self._shuffle_running(self.deployment.workers)[0]):
            self._pause()

    @fault(1)
    def kill_writer(self):
        with self._killed(self.rng.choice(self.deployment.writers)):
            self._pause()

    @fault(1)
    def stop_relay(self):
        relay = self._find_relay()
        relay.stop()
        start(relay)

    @fault(1)
    def freeze_relay(self):
        with self._during_burst(), self._find_relay().frozen():
            self._pause(BEYOND_LEASE, 0.7)

    @fault(1)
    def partition_from_broker(self):
        """Redis servers that a process discovered through Sentinel or Cluster stay reachable."""
        with self.deployment.network.partitioned((self._find_relay(), "broker")):
            self._pause(BEYOND_BROKER_TIMEOUT, 0.7)

    @fault(1)
    def rolling_restart(self):
        for process in self._shuffle_running(self.deployment.services):
            process.stop()
            start(process)

    @fault(2, Loss.TAIL)
    def restore_backup(self):
        self._back_up()
        self._write_tail()
        self._restore()

    @fault(1, Loss.TAIL)
    def restore_and_restart_all(self):
        self._back_up()
        self._write_tail()
        with self._killed(*self._shuffle_running(self.deployment.services)):
            self._restore()


class SqliteFaults(Faults):
    @staticmethod
    @contextmanager
    def run_broker():
        with tempfile.TemporaryDirectory(prefix="history-") as folder:
            path = Path(folder, "history.db")
            yield SimpleNamespace(url=f"sqlite:///{path}", path=path, backup=Path(folder, "backup"))

    def _back_up(self):
        with (
            closing(sqlite3.connect(self.broker.path)) as history,
            closing(sqlite3.connect(self.broker.backup)) as backup,
        ):
            history.backup(backup)

    def _restore(self):
        with self._killed(*self._shuffle_running(self.deployment.nodes)):
            for suffix in ("-wal", "-shm"):
                Path(f"{self.broker.path}{suffix}").unlink(missing_ok=True)
            self.broker.backup.replace(self.broker.path)

    @fault(1)
    def lock_database(self):
        with closing(
            sqlite3.connect(self.deployment.engine.url.database, timeout=TIMEOUT)
        ) as database:
            database.execute("BEGIN IMMEDIATE")
            self._pause(BEYOND_LEASE, 0.7)


class SharedBrokerFaults(Faults):
    @fault(2)
    def restart_database(self):
        with self._during_burst():
            self.deployment.database.stop()
            self._pause()
            self.deployment.database.start()

    @fault(1)
    def partition_from_database(self):
        with self.deployment.network.partitioned((self._find_relay(), "database")):
            time.sleep(BEYOND_LEASE)

    @fault(4)
    def drop_pubsub(self):
        with self._during_burst(direct=True):
            self.broker.drop_connections("pubsub")

    @fault(3)
    def freeze_server(self):
        server = self.rng.choice(self.broker.primaries)
        server.freeze()
        self._pause(BEYOND_BROKER_TIMEOUT, 0.2)
        server.thaw()

    @fault(2)
    def freeze_node(self):
        with self.rng.choice(self.deployment.nodes).frozen():
            self.broker.drop_connections("pubsub")
            self._pause()


def read_info(server, field):
    return int(server.command("INFO").decode().partition(f"\n{field}:")[2].split()[0])


class RedisFaults(SharedBrokerFaults):
    run_broker = staticmethod(redis_server)

    def _back_up(self):
        for server in self.broker.primaries:
            server.command("SAVE")

    def _restore(self):
        self.broker.restart()

    @contextmanager
    def _deleting_streams(self):
        """Act as the operator afterwards: the relay does not refill emptied consumer streams."""
        # A fixed time, because the backlog can take minutes on a busy machine.
        since = f"{datetime.now(UTC) - timedelta(seconds=30):%Y-%m-%dT%H:%M:%SZ}"
        yield
        self._wait_for_backlog()
        self.deployment.run_command(
            "outbox", "replay", "--since", since, "--transport", "redis_stream"
        )

    @fault(3)
    def drop_commands(self):
        with self._during_burst():
            self.broker.drop_connections("normal")

    @fault(1)
    def flush_scripts(self):
        self.rng.choice(self.broker.primaries).command("SCRIPT", "FLUSH")

    @fault(1)
    def restart_broker(self):
        for server in self.broker.primaries:
            with suppress(redis.ConnectionError):
                server.command("SHUTDOWN", "SAVE", "NOW")
            server.process.wait(TIMEOUT)
        self.broker.restart()

    @fault(1, Loss.ANY)
    def flush_all(self):
        with self._deleting_streams():
            self.rng.choice(self.broker.primaries).command("FLUSHALL")

    @fault(1, Loss.ANY)
    def evict(self):
        """Lower maxmemory until Redis has evicted some of its keys."""
        server = self.rng.choice(self.broker.primaries)
        evicted = read_info(server, "evicted_keys")
        limit = read_info(server, "used_memory") - read_info(server, "mem_not_counted_for_evict")
        with self._deleting_streams():
            while read_info(server, "evicted_keys") == evicted and server.command("DBSIZE"):
                limit = max(1, int(limit * 0.99))
                server.command(
                    "CONFIG", "SET", "maxmemory-policy", "allkeys-random", "maxmemory", limit
                )
            time.sleep(0.1)
            server.command("CONFIG", "SET", "maxmemory-policy", "noeviction", "maxmemory", 0)


class SentinelFaults(RedisFaults):
    run_broker = staticmethod(redis_sentinel)

    @fault(3, Loss.TAIL)
    def fail_over(self):
        self.broker.stop_replication()
        self._write_tail()
        self.broker.failover()

    @fault(2, Loss.TAIL)
    def planned_failover(self):
        self.broker.primary.wait_for_replica()
        self.broker.failover(kill=False)

    @fault(2, Loss.TAIL)
    def old_primary_survives(self):
        """The primary loses its replica, and still accepts writes after that is promoted."""
        self.broker.stop_replication()
        self._write_tail()
        self.broker.failover(kill=False, after_promotion=self._write_tail)


class ClusterFaults(RedisFaults):
    run_broker = staticmethod(redis_cluster)

    def __init__(self, deployment, rng):
        super().__init__(deployment, rng)
        self.replicas = [
            deployment.stack.enter_context(self.broker.replica_of(primary))
            for primary in self.broker.primaries
        ]

    def _wait_for_agreement(self):
        def agree():
            with suppress(redis.RedisError):
                servers = [*self.broker.primaries, *self.replicas]
                views = [
                    [(first, owner[1]) for first, _, owner, *_ in each.command("CLUSTER", "SLOTS")]
                    for each in servers
                ]
                linked = all(b"link_status:up" in each.command("INFO") for each in self.replicas)
                if linked and all(view == views[0] for view in views):
                    return True
            time.sleep(0.1)
            return False

        wait_until(agree, TIMEOUT)

    @contextmanager
    def _promoting(self, *options):
        """Yield a shard's primary and replica, and then swap their roles."""
        self._wait_for_agreement()
        shard = self.rng.randrange(len(self.replicas))
        primary, replica = self.broker.primaries[shard], self.replicas[shard]
        yield primary, replica
        replica.command("CLUSTER", "FAILOVER", *options)
        wait_until(lambda: replica.command("ROLE")[0] == b"master", TIMEOUT)
        replica.command("CONFIG", "SET", "masterauth", "")
        if not primary.running:
            primary.start()
        self.broker.primaries[shard], self.replicas[shard] = replica, primary
        self._wait_for_agreement()

    @fault(3, Loss.TAIL)
    def fail_over(self):
        with self._promoting("TAKEOVER") as (primary, replica):
            primary.stop_replication_to(replica)
            self._write_tail()
            primary.kill()

    @fault(1)
    def planned_failover(self):
        with self._promoting():
            self._pause()

    @fault(2, Loss.TAIL)
    def old_primary_survives(self):
        with self._promoting("TAKEOVER") as (primary, replica):
            primary.stop_replication_to(replica)
            self._write_tail()

    @fault(3)
    def migrate_slot(self):
        self._wait_for_agreement()
        pattern = self.rng.choice(["*shop.changed", *(f"*:meta:{c}" for c in RELAYED + DIRECT)])
        keys = [key for each in self.broker.primaries for key in each.command("KEYS", pattern)]
        self.broker.migrate(keys[0])
        self._wait_for_agreement()


class NatsFaults(SharedBrokerFaults):
    run_broker = staticmethod(nats_cluster)
    STREAMS = ("tidegate_channels", "tidegate_events")

    def _back_up(self):
        self.broker.back_up()

    def _restore(self):
        self.broker.restore()
        self._wait_for_leaders()

    def _wait_for_leaders(self):
        for stream in self.STREAMS:
            self.broker.find_leader(stream)

    @fault(2)
    def kill_leader(self):
        leader = self.broker.find_leader(self.rng.choice(self.STREAMS))
        leader.kill()
        self._wait_for_leaders()
        leader.start()

    @fault(1)
    def old_primary_survives(self):
        leader = self.broker.find_leader(self.rng.choice(self.STREAMS))
        leader.freeze()
        time.sleep(10)  # The longest election timeout is 9 s.
        leader.thaw()
        self._wait_for_leaders()

    @fault(3)
    def move_leader(self):
        self.broker.api(f"STREAM.LEADER.STEPDOWN.{self.rng.choice(self.STREAMS)}")

    @fault(1, Loss.ANY)
    def purge_stream(self):
        self.broker.api("STREAM.PURGE.tidegate_channels")

    @fault(1, Loss.ANY)
    def trim_stream(self):
        self.broker.api("STREAM.PURGE.tidegate_channels", keep=20)

    @fault(1, Loss.ANY)
    def delete_stream(self):
        self.broker.api("STREAM.DELETE.tidegate_channels")


class PostgresFaults(Faults):
    """The application, the outbox, the handlers' queues and the broker share one database."""

    separate = False
    restart_database = SharedBrokerFaults.restart_database
    partition_from_database = SharedBrokerFaults.partition_from_database

    @classmethod
    @contextmanager
    def run_broker(cls):
        with postgres_broker() as broker:
            broker.separate = cls.separate
            yield broker

    def _back_up(self, copy=None):
        """Copy rows that are not relayed yet. No commit follows, since the table is the truth."""
        with ExitStack() as stack:
            for process in self.deployment.services:
                stack.enter_context(self.deployment.network.partitioned((process, "database")))
            self.deployment.set_load(busy=False, touch=True)
            (copy or self.broker.dump)()

    def _write_tail(self):
        self.deployment.publisher.send(once=DIRECT, busy=[])
        self.deployment.publisher.wait_until_ready()
        self._wait_for_backlog()

    def _restore(self):
        self.broker.restore_dump()

    @fault(3, Loss.TAIL)
    def promote_lagging_standby(self):
        self._back_up(self.broker.create_standby)
        self._write_tail()
        self.broker.promote_standby()

    @fault(4)
    def kill_backends(self):
        with self._during_burst(direct=self.rng.random() < 0.5):
            self.broker.kill_backends()

    @fault(2)
    def freeze_node(self):
        with self._during_burst(direct=True), self.rng.choice(self.deployment.nodes).frozen():
            self._pause(BEYOND_LEASE, 0.3)

    @fault(1)
    def hold_transaction(self):
        """An old snapshot and transaction id must not hold up the relay."""
        with psycopg.connect(self.broker.url, autocommit=True) as held:
            held.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
            held.execute("SELECT pg_current_xact_id(), count(*) FROM tidegate_broker_event")
            time.sleep(BEYOND_LEASE)
            self.deployment.set_load(busy=False, touch=True)
            PostgresFaults._write_tail(self)
        self.deployment.set_load(busy=not self.quiet)


class SeparatePostgresFaults(PostgresFaults):
    """The broker has a server of its own, so the relay has to repair it."""

    separate = True
    _write_tail = Faults._write_tail

    def _back_up(self, copy=None):
        (copy or self.broker.dump)()
