"""Starts one site, and reads its state from outside."""

import asyncio
import json
import os
import shlex
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager
from pathlib import Path
from typing import NamedTuple

import psycopg

from tests.support.ports import free_port
from tests.support.servers import SOURCE, serve_command

REQUEST_LIMIT = 200
# No timeout of a server may be what ends a process.
GUNICORN = (
    "gunicorn {app} -b 127.0.0.1:{port} --max-requests {limit} --timeout 0 "
    "--graceful-timeout 600 --no-control-socket"
)
SERVERS = {
    "gunicorn": GUNICORN + " --threads 4",
    "uvicorn_worker": GUNICORN + " -k uvicorn_worker.UvicornWorker",
    "uvicorn": "uvicorn {app} --port {port} --limit-max-requests {limit} --no-access-log",
    "uwsgi": "--module {app} --http-socket 127.0.0.1:{port} --master --threads 4 "
    "--hook-master-start 'unix_signal:15 gracefully_kill_them_all' "
    "--max-requests {limit} --min-worker-lifetime 1 --worker-reload-mercy 600 --reload-mercy 600 "
    "--need-app --disable-logging",
}


class Setup(NamedTuple):
    framework: str
    database: str  # "sqlite", "wal" (SQLite in that mode) or "postgresql"
    server: str
    stop: str  # "limit" or "signal"
    sliding: bool = True  # whether each request renews the session
    # The rest applies to Django.
    sessions: str = "signed_cookies"
    atomic: bool = False
    lifespan: bool = False  # whether to use Tidegate's get_asgi_application
    # This applies to Django and Flask.
    push: bool = False

    def __str__(self):
        flags = [name for name in ("sliding", "atomic", "lifespan", "push") if getattr(self, name)]
        return "-".join([*self[:4], self.sessions, *flags])


class Site:
    def __init__(self, setup, folder, postgres, *, is_live):
        self.setup, self.folder, self.is_live = setup, folder, is_live
        self.file = None if setup.database == "postgresql" else folder / "app.db"
        self.database_url = f"sqlite:///{self.file}" if self.file else postgres.create_database()
        self.server = None  # while it runs

    @asynccontextmanager
    async def run(self):
        with ExitStack() as stack:
            self.server = await asyncio.to_thread(self._start, stack)
            try:
                yield
            finally:
                await asyncio.to_thread(stack.close)

    def _start(self, stack):
        self.folder.mkdir()
        values = self.setup._asdict() | {"is_live": self.is_live, "database_url": self.database_url}
        (self.folder / "setup.json").write_text(json.dumps(values))
        if self.setup.database == "wal":
            self.query("PRAGMA journal_mode = WAL")
        module = f"tests.browser.twins.{self.setup.framework}_site"
        env = {"PYTHONPATH": os.pathsep.join([str(SOURCE), str(SOURCE.parent)])}
        app = f"{module}:app"
        if self.setup.framework == "django":
            env["DJANGO_SETTINGS_MODULE"], app = f"{module}.settings", f"{module}.server:app"
        create_tables = [sys.executable, "-m", module]
        subprocess.run(
            create_tables, cwd=self.folder, env=os.environ | env, check=True, timeout=120
        )
        (self.folder / "site.log").unlink()

        port = free_port()
        server = SERVERS[self.setup.server].format(app=app, port=port, limit=REQUEST_LIMIT)
        program = [sys.executable, "-m"]
        if self.setup.server == "uwsgi":
            program = [str(Path(sys.executable).with_name("uwsgi")), "--virtualenv", sys.prefix]
        command = ["env", "-C", str(self.folder), *program, *shlex.split(server)]
        return stack.enter_context(serve_command(*command, port=port, alive="/pid", env=env))

    def query(self, sql):
        if self.file:
            connection = sqlite3.connect(self.file, timeout=30)
        else:
            connection = psycopg.connect(self.database_url, autocommit=True)
        with closing(connection):
            return connection.execute(sql).fetchall()

    def count(self, rows):
        return self.query(f"SELECT count(*) FROM {rows}")[0][0]

    def read_tables(self):
        """Return the rows of the application's tables, by name."""
        if self.file:
            listing = "SELECT name FROM sqlite_master WHERE type = 'table'"
        else:
            listing = "SELECT tablename FROM pg_tables WHERE schemaname = 'public'"
        return {
            name: self.query(f"SELECT * FROM {name} ORDER BY 1")
            for (name,) in self.query(listing)
            if not name.startswith(("tidegate_", "sqlite_"))
        }

    def read_log(self):
        """Return the first line of each record, at any level."""
        lines = (self.folder / "site.log").read_text().splitlines()
        levels = ("DEBUG ", "INFO ", "WARNING ", "ERROR ", "CRITICAL ")
        return [line for line in lines if line.startswith(levels)]

    @contextmanager
    def hold(self, name):
        """Delay requests of this name. Yield a function that tells whether one is waiting."""
        hold, waiting = self.folder / f"{name}.hold", self.folder / f"{name}.waiting"
        hold.touch()
        try:
            yield waiting.exists
        finally:
            hold.unlink()
            waiting.unlink(missing_ok=True)


def has_exited(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except OSError:
        return True
