"""Databases and brokers on the tests' servers. `count` returns what each of them keeps."""

import re
import sqlite3
from collections import Counter
from contextlib import closing, contextmanager

import redis
import sqlalchemy as sa

from tests.support.databases import mariadb_server, postgres_server
from tests.support.nats_servers import nats_server
from tests.support.redis_servers import redis_server

LENGTHS = {"stream": "XLEN", "hash": "HLEN", "zset": "ZCARD", "set": "SCARD", "list": "LLEN"}
DRIVERS = {"postgresql": "postgresql+psycopg", "mysql": "mysql+pymysql", "sqlite": "sqlite"}


class Database:
    """The application's database, and the history file that Tidegate may keep in ``folder``."""

    def __init__(self, url, folder):
        self.url = url
        scheme, _, rest = url.partition(":")
        self.driver_url = f"{DRIVERS[scheme]}:{rest}"
        self._engine = sa.create_engine(self.driver_url, poolclass=sa.NullPool)
        self._folder = folder

    def query(self, statement):
        with self._engine.connect() as connection:
            return connection.execute(sa.text(statement)).all()

    def count(self):
        found = Counter()
        with self._engine.connect() as connection:
            for table in sa.inspect(connection).get_table_names():
                if table.startswith("tidegate"):
                    rows = connection.scalar(sa.text(f"SELECT count(*) FROM {table}"))
                    found[f"rows of {table}"] = rows
        for path in self._folder.rglob("*history"):
            with closing(sqlite3.connect(path, timeout=60)) as history:
                tables = history.execute("SELECT name FROM sqlite_master WHERE type = 'table'")
                for (table,) in tables.fetchall():
                    (rows,) = history.execute(f"SELECT count(*) FROM {table}").fetchone()
                    found[f"rows of the history file's {table}"] = rows
        found["files"] = sum(1 for _ in self._folder.rglob("*tidegate*"))
        return found


class Redis:
    # Keys of one kind are counted together, without their names, ids and shards' numbers.
    VARIABLE_PART = re.compile(r"(room|user):.*|[0-9a-f]{8,}.*|(?<=[{_-])\d+")

    def __init__(self, server):
        self.url = server.url

    def count(self):
        found = Counter()
        with redis.Redis.from_url(self.url, decode_responses=True) as client:
            for key in client.scan_iter(count=1000):
                name = self.VARIABLE_PART.sub("*", key)
                found[f"keys {name}"] += 1
                kind = client.type(key)
                if kind in LENGTHS:
                    found[f"entries of {name}"] += client.execute_command(LENGTHS[kind], key)
                if kind == "stream" and ":history:" not in key:
                    for group in client.xinfo_groups(key):
                        found[f"groups of {name}"] += 1
                        found[f"consumers of {name}"] += group["consumers"]
                        found[f"pending entries of {name}"] += group["pending"]
        return found


class Nats:
    def __init__(self, server):
        self.url = server.url
        self._server = server

    def count(self):
        found = Counter()
        for stream in self._server.api("STREAM.LIST")["streams"] or ():
            name = stream["config"]["name"]
            found[f"messages of {name}"] = stream["state"]["messages"]
            found[f"consumers of {name}"] = stream["state"]["consumer_count"]
        return found


@contextmanager
def open_postgres(folder):
    with postgres_server() as server:
        yield Database(server.create_database(), folder)


@contextmanager
def open_mariadb(folder):
    with mariadb_server() as server:
        yield Database(server.create_database(), folder)


@contextmanager
def open_sqlite(folder):
    database = Database(f"sqlite:///{folder}/app.db", folder)
    database.query("PRAGMA journal_mode = WAL")
    yield database


@contextmanager
def open_redis(_folder):
    with redis_server() as server:
        yield Redis(server)


@contextmanager
def open_nats(_folder):
    with nats_server("max_payload: 2MB") as server:
        yield Nats(server)
