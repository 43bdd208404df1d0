"""The processes of one application: writers, relays, nodes, workers and clients."""

import json
import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.exc import DBAPIError

import tidegate
from tests.chaos.network import Network
from tests.chaos.processes import TIMEOUT, Process, start
from tests.chaos.programs.application import MAX_EVENT_BYTES, Change
from tests.support.databases import postgres_server
from tests.support.ports import free_port
from tests.support.redis_servers import HOST
from tidegate.events.outbox.database import bind_execute
from tidegate.events.outbox.log import IS_LOGGED, find_progress

SOURCE = Path(tidegate.__file__).parents[1]
# The last channel of each list is quiet: it gets events only when the checker asks for them.
RELAYED = [f"room:{n}" for n in range(5)]
DIRECT = [f"direct:{n}" for n in range(3)]
# Each third of the clients covers all channels, with one to four per stream.
SUBSCRIPTIONS = [
    *(RELAYED[4:], RELAYED[:2] + DIRECT[:2], RELAYED[2:4] + DIRECT[2:]),
    *(RELAYED[:3] + DIRECT[:1], RELAYED[3:] + DIRECT[1:2], DIRECT[2:]),
    *(RELAYED[:1] + DIRECT[1:], RELAYED[4:], RELAYED[1:4] + DIRECT[:1]),
]
ALL_CLIENTS = range(len(SUBSCRIPTIONS))
# The only tuned timers. Their defaults would add up to 90 s to a fault.
TIMERS = {
    "server.drain_seconds": 0.5,
    "events.transports.redis_stream.claim_idle": "5s",
    "events.transports.redis_stream.claim_interval": "1s",
    "events.transports.jetstream.claim_idle": "5s",
}
ACTIVE_RELAY = """
SELECT pid FROM tidegate_outbox_claim JOIN tidegate_outbox_relay ON relay = id
WHERE name = 'live' AND slots <> ''
"""
UNREAD = f"SELECT count(*) FROM tidegate_outbox_history WHERE id > ? AND id <= ? AND {IS_LOGGED}"


class Deployment:
    """Runs on PostgreSQL with a shared broker, or entirely on SQLite with in-process handlers.

    Args:
        stack: stops everything when it closes.
        folder: receives each process's configuration, log and records.
        broker: a running broker.
        source: the directory that the processes import Tidegate from.
        without: a key of `programs.defects.DEFECTS`.
        live: ``"http"`` or ``"broker"`` to run only standalone relays of that kind.
    """

    uses_log = False
    """Whether this is SQLite with the default broker, so that `Live` writes to the log."""
    mixes_tables = False
    """Whether the writers' bus then still uses the outbox table, and so needs a relay."""
    is_pooled = True
    """If false, the application opens a connection for each transaction, as Django does."""
    members = None
    """A `MemberControl`, if the application has a membership table."""

    def __init__(self, stack, folder, broker, *, source=SOURCE, without=None, live=None):
        self.stack, self.folder, self.broker, self.source = stack, folder, broker, source
        self.program = ["tests.chaos.programs.service" if source == SOURCE else "tidegate"]
        self.without = without or ""
        self.processes = []
        shared = not broker.url.startswith(("sqlite", "memory"))
        if broker.url.startswith("postgres"):
            self.transport, self.database, url = "memory", broker.server, broker.url
            if broker.separate:
                self.database = stack.enter_context(postgres_server())
                url = self.database.create_database()
            self.url = url.replace(":", "+psycopg:", 1)
        elif shared:
            self.transport = "jetstream" if broker.url.startswith("nats") else "redis_stream"
            self.database = stack.enter_context(postgres_server())
            self.url = self.database.create_database().replace(":", "+psycopg:", 1)
        else:
            self.transport, self.url = "memory", f"sqlite:///{folder}/shop.db"
        pool = None if self.is_pooled else NullPool
        self.engine = create_engine(self.url, pool_pre_ping=True, poolclass=pool)
        stack.callback(self.engine.dispose)
        self.network = stack.enter_context(Network())

        self._add_services(live)
        self.workers = [worker for group in self.groups.values() for worker in group]
        self.services = [*self.nodes, *self.relays, *self.workers]
        self.writers = [self._add_program(f"writer-{n}", self.url) for n in range(2)]
        for writer in self.writers:
            self._configure(writer, relay=False)
        urls = json.dumps(self.urls)
        self.publisher = self._add_program("publisher", urls)
        self.clients = self._add_program("clients", urls, json.dumps(SUBSCRIPTIONS))

    def _add_services(self, live):
        shared = self.engine.name != "sqlite"
        self.urls = {f"node-{n}": f"http://{HOST}:{free_port()}" for n in range(1 + shared)}
        self.nodes = [self._add_node(name, relay=not live) for name in self.urls]
        kinds = [live, live] if live else ["http", "broker"] if shared else ["http"]
        self.relays = [self._add_relay(n, kind) for n, kind in enumerate(kinds)]
        self.groups = {
            group: [self._add_worker(group, n) for n in range(size)]
            for group, size in {"billing": 2, "audit": 1}.items()
        }

    def _add(self, name, arguments, **options):
        process = Process(self.folder / name, self.source, arguments, **options)
        process.env["CHAOS_WITHOUT"] = self.without
        if not self.is_pooled:
            process.env["CHAOS_UNPOOLED"] = "1"
        if self.engine.name == "sqlite" and not self.uses_log:
            # With default settings, a writer's `Live` and its bus would use different tables.
            process.env["CHAOS_BROKER"] = "memory:"
        elif self.uses_log and not self.mixes_tables:
            process.env["CHAOS_LIVE_BUS"] = "1"
        self.stack.callback(process.kill)
        self.processes.append(process)
        return process

    def _add_program(self, name, *arguments):
        return self._add(name, [f"tests.chaos.programs.{name.partition('-')[0]}", *arguments])

    def _add_node(self, name, *, relay):
        url = self.urls[name]
        node = self._add(name, [*self.program, "serve", "--dev"], banner="Tidegate serves")
        node.arguments += ["--config", node.config, "--port", url.rpartition(":")[2]]
        node.arguments += ["--pid-file", self.folder / f"{name}.pid"]
        self._configure(node, relay=relay)
        return node

    def _add_relay(self, index, kind):
        arguments = [*self.program, "relay", "--config"]
        relay = self._add(f"relay-{kind}-{index}", arguments, banner="The outbox relay is running")
        relay.arguments.append(relay.config)
        url = self.urls[f"node-{index}"] if kind == "http" else self.broker.url
        self._configure(relay, relay=True, live_url=url)
        return relay

    def _add_worker(self, group, index):
        arguments = [*self.program, "worker", "tests.chaos.programs.application:build_worker"]
        worker = self._add(
            f"worker-{group}-{index}", arguments, banner="The worker is running", CHAOS_GROUP=group
        )
        self._configure(worker, relay=self.transport == "memory", live_url=self.urls["node-0"])
        return worker

    def _configure(self, process, *, relay, live_url=None):
        def route(link, url):
            return self.network.route((process, link), url) if relay else url

        broker = route("broker", self.broker.url)
        settings = TIMERS | {
            "gateway.broker": broker,
            "gateway.max_event_bytes": MAX_EVENT_BYTES,
            "events.database.url": route("database", self.url),
            "events.transports.outbox.enabled": True,
            "events.transports.outbox.relay": relay,
            "events.transports.live.enabled": True,
        }
        if live_url:
            settings["events.transports.live.url"] = route("broker", live_url)
        if self.transport not in {"memory", None}:
            settings[f"events.transports.{self.transport}.enabled"] = True
            settings[f"events.{'nats' if self.transport == 'jetstream' else 'redis'}.url"] = broker
        lines = [f"{key} = {json.dumps(value)}" for key, value in settings.items()]
        targets = ["outbox", "live", *filter(None, [self.transport])]
        lines.append(f"events.routing = [{{ pattern = 'shop.*', transports = {targets} }}]")
        process.config.write_text("\n".join(lines))

    def start(self):
        if self.url.startswith("sqlite"):
            self.query("PRAGMA journal_mode = WAL")
        self.query("CREATE TABLE counters (channel TEXT PRIMARY KEY, number INT)")
        Change.__table__.create(self.engine)
        for channel in RELAYED:
            self.query("INSERT INTO counters VALUES (:channel, 0)", channel=channel)
        self.run_command("db", "upgrade")
        if self.uses_log:  # A relay adds the row again, which then shows that one has registered.
            self.query("DELETE FROM tidegate_relay_schema")
        start(*self.processes)

    def query(self, statement, **parameters):
        with self.engine.begin() as connection:
            result = connection.execute(text(statement), parameters)
            return result.all() if result.returns_rows else None

    def run_command(self, *arguments):
        command = [sys.executable, "-m", "tidegate", *arguments, "--config", self.writers[0].config]
        env = {**os.environ, "PYTHONPATH": self.source}
        subprocess.run(command, env=env, stdout=subprocess.DEVNULL, timeout=TIMEOUT, check=True)

    def count_unread(self, last=2**62):
        """Count the rows of the log, up to an id, that the history file has not received."""
        if not self.uses_log:
            return 0
        with self.engine.connect() as connection:
            execute = bind_execute(connection)
            read = find_progress(execute, self.engine.url.database).read
            return execute(UNREAD, [read, last])[0][0]

    def find_active_relay(self):
        """Return the process that relays to ``live``, if any."""
        with suppress(DBAPIError):  # The table is missing before `db upgrade`.
            pids = {pid for (pid,) in self.query(ACTIVE_RELAY)}
            return next((p for p in self.services if p.popen and p.popen.pid in pids), None)

    def set_load(self, *, busy, touch=False):
        """Run or pause the load. ``touch`` first sends to every channel, quiet ones included."""
        senders = {self.publisher: DIRECT} | dict.fromkeys(self.writers, RELAYED)
        for sender, channels in senders.items():
            once = touch and sender is not self.writers[1]
            sender.send(once=channels if once else [], busy=channels[:-1] if busy else [])
        for sender in senders:
            sender.wait_until_ready()

    def commit(self, channel, *, writer=0, **options):
        """Run one transaction besides the load. See `Writer.commit` for the options."""
        self.writers[writer].send(once=[channel], **options)
        self.writers[writer].wait_until_ready()

    def set_offline(self, clients, nodes=None):
        """Disconnect some clients. The others connect to ``nodes``; by default to any."""
        self.clients.send(offline=list(clients), nodes=[node.name for node in nodes or ()])
        self.clients.wait_until_ready()
