"""Real servers behind the fault proxy. Each fault is a context manager."""

from contextlib import contextmanager
from urllib.parse import urlsplit

import psycopg

from tests.integration.proxy import proxy_to
from tests.support.nats_servers import ACCOUNTS, nats_server
from tests.support.redis_servers import HOST, redis_server

FILL_DISK = """
CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
  IF current_user = current_database() AND EXISTS (SELECT FROM full_disk) THEN
    RAISE disk_full USING MESSAGE = 'could not extend file: No space left on device';
  END IF;
  RETURN NULL;
END $$;
CREATE TABLE full_disk AS SELECT 1
"""


class Server:
    """Tidegate's processes connect to `url`, and the test to `direct`.

    `reasons` has the faults that apply, with a pattern for the server's reason.
    """

    reasons = {"refused": "", "silent": "", "closed_while_idle": None}  # noqa: RUF012

    def __init__(self, stack, url):
        port = urlsplit(url).port
        self.proxy = stack.enter_context(proxy_to((HOST, port)))
        self.direct, self.url = url, url.replace(f":{port}", f":{self.proxy.address[1]}")

    @contextmanager
    def refused(self):
        self.proxy.down()
        yield
        self.proxy.up()

    @contextmanager
    def silent(self):
        self.proxy.silence()
        yield
        self.proxy.up()

    @contextmanager
    def closed_while_idle(self):
        assert self.proxy.cut()
        yield


class Redis(Server):
    reasons = Server.reasons | {"read_only": "read.?only", "full": "maxmemory"}
    transport, section = "redis_stream", "redis"

    def __init__(self, stack, _postgres):
        self.server = stack.enter_context(redis_server())
        super().__init__(stack, self.server.url)

    @contextmanager
    def read_only(self):
        with proxy_to(self.proxy.target) as primary:
            primary.down()
            self.server.command("REPLICAOF", *primary.address)
            yield
            self.server.command("REPLICAOF", "NO", "ONE")

    @contextmanager
    def full(self):
        self.server.command("CONFIG", "SET", "maxmemory", 1)
        yield
        self.server.command("CONFIG", "SET", "maxmemory", 0)


class Nats(Server):
    reasons = Server.reasons | {"full": "resource limits exceeded"}
    transport, section = "jetstream", "nats"

    def __init__(self, stack, _postgres):
        accounts = ACCOUNTS.replace("enabled", "{max_file: 8MB, max_mem: 8MB}")
        self.server = stack.enter_context(nats_server(accounts=accounts))
        super().__init__(stack, self.server.url)

    @contextmanager
    def full(self):
        self.server.api("STREAM.CREATE.filler", name="filler", subjects=["filler"])
        for size in 500_000, 20_000, 1000, 1:
            while "error" not in self.server.request("filler", b"x" * size):
                pass
        yield
        self.server.api("STREAM.DELETE.filler")


class Postgres(Server):
    """The processes have a role of their own, so that the test can write during a fault."""

    reasons = Server.reasons | {"read_only": "read-only", "full": "no space left"}

    def __init__(self, stack, postgres):
        super().__init__(stack, postgres.create_database())
        self.role = self.direct.rpartition("/")[2]
        self.query(f"CREATE ROLE {self.role} SUPERUSER LOGIN")
        self.url = self.url.replace("postgres@", f"{self.role}:hunter2@")

    def query(self, statement):
        with psycopg.connect(self.direct, autocommit=True) as connection:
            cursor = connection.execute(statement)
            return cursor.description and cursor.fetchall()

    @contextmanager
    def read_only(self):
        """Sessions that start meanwhile stay read-only, like those on a former primary."""
        self.query(f"ALTER ROLE {self.role} SET default_transaction_read_only = on")
        self.proxy.cut()
        yield
        self.query(f"ALTER ROLE {self.role} RESET ALL")

    @contextmanager
    def full(self):
        """Triggers raise the error of a full disk, because mounting a small one needs root."""
        tables = self.query("SELECT relid::regclass::text FROM pg_stat_user_tables")
        self.query(FILL_DISK)
        for (table,) in tables:
            self.query(
                f"CREATE TRIGGER fail BEFORE INSERT OR UPDATE ON {table} EXECUTE FUNCTION fail()"
            )
        yield
        self.query("DELETE FROM full_disk")
