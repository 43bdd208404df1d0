"""PostgreSQL as a broker: a database of an ordinary user, and faults of its server."""

import asyncio
import os
import shutil
import signal
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import psycopg

from tests.support.databases import (
    _create_directory,
    _find_program,
    _run,
    pgbouncer,
    postgres_server,
)
from tidegate.events.sql import schema_sql


def query(url, statement):
    with psycopg.connect(url, autocommit=True) as connection:
        cursor = connection.execute(statement)
        return cursor.description and cursor.fetchall()


async def query_in_thread(url, statement):
    """Use this for a statement that takes locks while Tidegate runs on the test's event loop.

    Blocking the loop would keep a transaction of Tidegate's open, and wait for it forever.
    """
    return await asyncio.to_thread(query, url, statement)


def create_owned_database(server):
    """Return the URL of an empty database whose owner has no other privileges."""
    url = server.create_database()
    name = urlsplit(url).path[1:]
    server.execute(f"CREATE ROLE {name} LOGIN")
    server.execute(f"ALTER DATABASE {name} OWNER TO {name}")
    return url.replace("postgres@", f"{name}@")


class BrokerDatabase:
    """Tidegate connects to `url`, which may be a pooler in front of `direct`."""

    def __init__(self, server, folder):
        self.server, self._folder, self._frozen = server, folder, []
        self.url = self.direct = create_owned_database(server)
        self.name = urlsplit(self.url).path[1:]
        self.kill, self.restart = server.stop, server.start
        self.drop_connections = self.kill_backends
        query(self.url, schema_sql("postgresql"))

    def create_schema(self, name):
        query(self.direct, schema_sql("postgresql", schema=name))
        return f"{self.url}?schema={name}"

    def kill_backends(self):
        self.server.execute(
            f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{self.name}'"
        )

    def freeze(self):
        """Stop the postmaster first, so that it starts no further process."""
        postmaster = int((self._find_data() / "postmaster.pid").read_text().split()[0])
        os.kill(postmaster, signal.SIGSTOP)
        children = Path(f"/proc/{postmaster}/task/{postmaster}/children").read_text()
        self._frozen = [*map(int, children.split()), postmaster]
        self._signal(signal.SIGSTOP)

    def thaw(self):
        self._signal(signal.SIGCONT)
        self._frozen = []

    def dump(self):
        self._run("pg_dump", "--format=custom", "--no-sync", "--file=dump", self.name)

    def restore_dump(self):
        self.server.execute(f"CREATE DATABASE restored OWNER {self.name}")
        self._run("pg_restore", "--dbname=restored", "dump")
        self.server.execute(f"DROP DATABASE {self.name} (FORCE)")
        self.server.execute(f"ALTER DATABASE restored RENAME TO {self.name}")

    def create_standby(self):
        """Copy the server to a standby that receives nothing further."""
        self._run("pg_basebackup", "--checkpoint=fast", "--no-sync", "--pgdata=standby")
        _run(["touch", "standby/standby.signal"], self._folder)

    def promote_standby(self):
        """Start the standby at the primary's address, read-only at first."""
        data = self._find_data()
        self.server.stop()
        shutil.rmtree(data)
        (self._folder / "standby").rename(data)
        self.server.start()
        self.server.execute("SELECT pg_sleep(1), pg_promote()")

    def _find_data(self):
        admin = self.direct.replace(f"{self.name}@", "postgres@")
        return Path(query(admin, "SHOW data_directory")[0][0])

    def _signal(self, number):
        for pid in self._frozen:
            os.kill(pid, number)

    def _run(self, program, *arguments):
        address = ["--host=127.0.0.1", f"--port={self.server.port}", "--username=postgres"]
        _run([_find_program(program, package="postgresql"), *address, *arguments], self._folder)


@contextmanager
def postgres_broker(*, pooled=False):
    with postgres_server() as server, _create_directory() as folder, ExitStack() as stack:
        database = BrokerDatabase(server, folder)
        stack.callback(database.thaw)
        if pooled:
            database.url = stack.enter_context(pgbouncer(database.direct))
        yield database


def pooled_postgres_broker():
    return postgres_broker(pooled=True)
