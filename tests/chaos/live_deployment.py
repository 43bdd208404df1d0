"""Workers of an application with `Live`, which sleep when nobody uses them."""

import sqlite3
import time
from contextlib import closing, contextmanager

import httpx

from tests.chaos.deployment import ALL_CLIENTS, Deployment
from tests.chaos.member_control import MemberControl
from tests.chaos.oracle import Violation
from tests.chaos.processes import TIMEOUT
from tests.chaos.programs import memberships
from tests.chaos.programs.control import DONE
from tests.chaos.programs.writer import APIS, SQL_APIS
from tests.support.ports import free_port
from tests.support.redis_servers import HOST
from tidegate.events.outbox.log import Log

SILENCE = 2.5
"""A process that is awake uses its database more often than every so many seconds."""
SLEEP_TIMEOUT = 60

LAST_STATEMENT = """
SELECT max(state_change) FROM pg_stat_activity
WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()
"""
AWAKE = "SELECT count(*) FROM nodes_v1 WHERE expires > ?"
TRIGGER = """
CREATE FUNCTION announce() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    PERFORM tidegate_publish(
        NEW.channel, 'changed', json_build_object('id', NEW.id, 'padding', NEW.padding));
    RETURN NULL;
END $$;
CREATE TRIGGER announce AFTER INSERT ON changes
FOR EACH ROW WHEN (NEW.api = 'trigger') EXECUTE FUNCTION announce()
"""


class LiveDeployment(Deployment):
    """Three workers with the default broker, or one with the memory broker.

    Attributes:
        apis: the ways in which a writer can publish on this database.
        standby: with the memory broker, a second worker that runs only during some faults.
    """

    site = "site"

    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self.members = MemberControl(self._add_program("members", self.url))
        self._configure(self.members.process, relay=False)

    def _add_services(self, live):
        in_memory = self.broker.url == "memory:"
        banner = "INFO:     Uvicorn running" if self.site == "site" else DONE
        self.on_postgres = self.engine.name == "postgresql"
        self.uses_log = not (self.on_postgres or in_memory)
        self.transport, self.apis = None, APIS + SQL_APIS * self.on_postgres
        ports = {f"site-{n}": free_port() for n in range(2 if in_memory else 3)}
        self.urls = {name: f"http://{HOST}:{port}" for name, port in ports.items()}
        self.nodes, self.relays, self.groups = [], [], {}
        for name, port in ports.items():
            arguments = [f"tests.chaos.programs.{self.site}", self.url, str(port)]
            arguments += ["memory:"] * in_memory
            self.nodes.append(self._add(name, arguments, banner=banner))
            self._configure(self.nodes[-1], relay=False)  # only for its writer's bus
        if in_memory:
            self.standby = self.nodes.pop()
            self.processes.remove(self.standby)

    def start(self):
        self.query(memberships.CREATE)
        for member, team in enumerate(memberships.FIRST_TEAMS):
            self.query(memberships.INSERT, member=member, team=team)
        super().start()
        if self.on_postgres:
            self.query(TRIGGER)
        self.members.connect(list(self.urls.values()))

    def set_load(self, *, busy, touch=False):
        """The load includes changes of membership."""
        super().set_load(busy=busy, touch=touch)
        self.members.set_load(busy=busy)

    def set_offline(self, clients, nodes=None):
        """The members use the same nodes as the clients, and leave with the last of those."""
        super().set_offline(clients, nodes)
        if set(clients) == set(ALL_CLIENTS):
            self.members.connect([])
        else:
            names = [node.name for node in nodes] if nodes else self.urls
            self.members.connect([self.urls[name] for name in names])

    def commit_in(self, node, channel, api, **options):
        """Run one transaction in a process that serves. ``event_id`` makes it a single event."""
        url = f"{self.urls[node.name]}/commit"
        params = {"channel": channel, "api": api, **options}
        with httpx.Client(timeout=TIMEOUT, trust_env=False) as http:
            while not http.post(url, params=params).raise_for_status().json():
                time.sleep(0.1)

    def download_in(self, node):
        """Make a process that serves open and close the SQLite file."""
        url = f"{self.urls[node.name]}/download"
        httpx.post(url, timeout=TIMEOUT, trust_env=False).raise_for_status()

    def fall_asleep(self):
        """Disconnect every client, and wait until statements, or on SQLite writes, have stopped."""
        self.set_offline(ALL_CLIENTS)
        started = changed = time.monotonic()
        with self._watch_database() as read_last_use:
            last = read_last_use()
            while (now := time.monotonic()) < changed + SILENCE:
                if now > started + SLEEP_TIMEOUT:
                    raise Violation(f"awake while unused: the last use of the database is {last}")
                time.sleep(0.1)
                if (use := read_last_use()) and (not last or use > last):
                    last, changed = use, time.monotonic()

    @contextmanager
    def _watch_database(self):
        """Yield a function whose result grows when another process uses the database."""
        if self.on_postgres:
            yield lambda: self.query(LAST_STATEMENT)[0][0]
        elif self.uses_log:  # Nothing writes the database, but an awake process is registered.
            with closing(sqlite3.connect(Log.beside(self.engine.url.database).history)) as history:
                yield lambda: history.execute(AWAKE, [time.time()]).fetchone()[0] and time.time()
        else:
            with closing(sqlite3.connect(self.engine.url.database, timeout=TIMEOUT)) as database:
                yield lambda: database.execute("PRAGMA data_version").fetchone()[0]
