"""Throwaway PostgreSQL, MariaDB, MySQL and PgBouncer servers for tests and benchmarks.

Each listens on its own loopback port, keeps its files in a temporary directory and needs no
password. PostgreSQL and PgBouncer refuse to run as root, so under root all run as `nobody`.
"""

import os
import pwd
import secrets
import shutil
import signal
import stat
import subprocess
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Self
from urllib.parse import urlsplit

import psycopg
import pymysql

from tests.support.ports import free_port

TIMEOUT = 120


class DatabaseServer(ABC):
    """A server process that keeps its port and its data across `stop` and `start`."""

    scheme: str
    user: str
    stop_signal = signal.SIGTERM

    def __init__(self, command: list[str], port: int, directory: Path) -> None:
        self.port = port
        self._command = command
        self._directory = directory
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.stop()

    @abstractmethod
    def execute(self, statement: str) -> None:
        """Run one statement as the superuser, outside a transaction."""

    def create_database(self) -> str:
        """Create an empty database and return its URL, without a driver name."""
        name = f"test_{secrets.token_hex(6)}"
        self.execute(f"CREATE DATABASE {name}")
        return f"{self.scheme}://{self.user}@127.0.0.1:{self.port}/{name}"

    def start(self) -> None:
        """Start the server unless it is running, and wait until it accepts queries."""
        if self._process is not None and self._process.poll() is None:
            return
        log = self._directory / "server.log"
        with log.open("ab") as output:
            self._process = subprocess.Popen(
                self._command,
                stdout=output,
                **_build_process_options(self._command, self._directory),
            )
        try:
            deadline = time.monotonic() + TIMEOUT
            while self._process.poll() is None and time.monotonic() < deadline:
                with suppress(psycopg.OperationalError, pymysql.OperationalError):
                    self.execute("SELECT 1")
                    return
                time.sleep(0.05)
        except BaseException:
            self.stop()
            raise
        self.stop()
        raise RuntimeError(f"{self._command[0]} did not start:\n{log.read_text()}")

    def stop(self) -> None:
        """Shut the server down, disconnecting its clients."""
        if self._process is None:
            return
        self._process.send_signal(self.stop_signal)
        try:
            self._process.wait(TIMEOUT)
        finally:
            self._process.kill()
            self._process.wait(TIMEOUT)


class _Postgres(DatabaseServer):
    scheme = "postgresql"
    user = "postgres"
    stop_signal = signal.SIGINT  # SIGTERM would wait for the clients to disconnect.

    def execute(self, statement: str) -> None:
        url = f"postgresql://{self.user}@127.0.0.1:{self.port}/postgres"
        with psycopg.connect(url, autocommit=True, connect_timeout=TIMEOUT) as connection:
            connection.execute(statement)

    @contextmanager
    def temporary_database(self) -> Iterator[str]:
        """Yield the URL of an empty database, and drop it afterwards.

        Files that are deleted soon never reach the disk. Otherwise a test run would write
        gigabytes of databases, and spend most of a minute deleting them.
        """
        url = self.create_database()
        try:
            yield url
        finally:
            name = urlsplit(url).path.removeprefix("/")
            self.execute(f"DROP DATABASE IF EXISTS {name} WITH (FORCE)")


class _PgBouncer(_Postgres):
    stop_signal = signal.SIGKILL  # It has no state, and SIGTERM's meaning depends on the version.


class _MariaDB(DatabaseServer):
    scheme = "mysql"
    user = "root"

    def execute(self, statement: str) -> None:
        with pymysql.connect(
            host="127.0.0.1", port=self.port, user=self.user, read_timeout=TIMEOUT
        ) as connection:
            connection.query(statement)


@contextmanager
def postgres_server(durable: bool = False, initdb: str | None = None) -> Iterator[DatabaseServer]:
    """Run PostgreSQL, with fsync off unless `durable`."""
    initdb = initdb or _find_program("initdb", package="postgresql")
    with _create_directory() as directory:
        data = str(directory / "data")
        options = ["--username=postgres", "--auth=trust", "--encoding=UTF8", "--no-locale"]
        _run([initdb, *options, "--no-sync", data], directory)
        port = free_port()
        command = [
            str(Path(initdb).with_name("postgres")),
            f"-D{data}",
            f"--port={port}",
            "--listen-addresses=127.0.0.1",
            "--unix-socket-directories=",
            "--max-connections=200",
            f"--fsync={'on' if durable else 'off'}",
        ]
        with _Postgres(command, port, directory) as server:
            yield server


@contextmanager
def postgres18_server() -> Iterator[DatabaseServer]:
    """Run the PostgreSQL 18 that `scripts/bootstrap.sh postgres18` installs."""
    prefix = Path(__file__).parents[2] / ".tools/postgres18"
    if not (prefix / "bin/initdb").exists():
        raise RuntimeError("PostgreSQL 18 was not found. Run scripts/bootstrap.sh postgres18.")
    with _create_directory() as directory:
        is_closed = any(not parent.stat().st_mode & stat.S_IXOTH for parent in prefix.parents)
        if os.geteuid() == 0 and is_closed:  # to `nobody`; the installation is relocatable
            prefix = shutil.copytree(prefix, directory / "copy", symlinks=True)
        with postgres_server(initdb=str(prefix / "bin/initdb")) as server:
            yield server


@contextmanager
def mariadb_server(*arguments: str) -> Iterator[DatabaseServer]:
    """Run MariaDB with Debian's default character set and no fsync at commit."""
    install = _find_program("mariadb-install-db", package="mariadb-server")
    with _create_directory() as directory:
        options = [
            "--no-defaults",
            f"--datadir={directory / 'data'}",
            f"--tmpdir={directory}",
            "--skip-name-resolve",
            "--innodb-flush-log-at-trx-commit=2",
        ]
        _run(
            [install, *options, "--auth-root-authentication-method=normal", "--skip-test-db"],
            directory,
        )
        port = free_port()
        command = [
            _find_program("mariadbd", package="mariadb-server"),
            *options,
            f"--port={port}",
            "--bind-address=127.0.0.1",
            "--socket=server.sock",
            "--character-set-server=utf8mb4",
            *arguments,
        ]
        with _MariaDB(command, port, directory) as server:
            yield server


@contextmanager
def mysql_server() -> Iterator[DatabaseServer]:
    """Run the MySQL 8 that `scripts/bootstrap.sh mysql` installs."""
    program = Path(__file__).parents[2] / ".tools/mysql/bin/mysqld"
    with _create_directory() as directory:
        command = [str(program), "--no-defaults", f"--datadir={directory / 'data'}"]
        command += [f"--tmpdir={directory}", "--innodb-flush-log-at-trx-commit=2", "--skip-log-bin"]
        if os.geteuid() == 0:
            command.append("--user=nobody")
        _run([*command, "--initialize-insecure"], directory)
        port = free_port()
        command += [f"--port={port}", "--bind-address=127.0.0.1", "--socket=server.sock"]
        with _MariaDB([*command, "--mysqlx=OFF"], port, directory) as server:
            yield server


@contextmanager
def pgbouncer(url: str) -> Iterator[str]:
    """Run PgBouncer in transaction mode in front of `url`, and yield the pooled URL."""
    target = urlsplit(url)
    with _create_directory() as directory:
        port = free_port()
        config = directory / "pgbouncer.ini"
        config.write_text(
            "[databases]\n"
            f"* = host={target.hostname} port={target.port} user={target.username}\n"
            "[pgbouncer]\n"
            "listen_addr = 127.0.0.1\n"
            f"listen_port = {port}\n"
            "unix_socket_dir =\n"
            "auth_type = any\n"
            "pool_mode = transaction\n"
            # Rotating the server connections exposes clients that rely on session state.
            "server_round_robin = 1\n"
        )
        config.chmod(0o644)
        command = [_find_program("pgbouncer", package="pgbouncer"), str(config)]
        with _PgBouncer(command, port, directory):
            yield target._replace(netloc=f"{target.username}@127.0.0.1:{port}").geturl()


def _find_program(name: str, *, package: str) -> str:
    # Debian keeps server programs off an ordinary user's PATH.
    postgres = sorted(map(str, Path("/usr/lib/postgresql").glob("*/bin")), reverse=True)
    found = shutil.which(name, path=os.pathsep.join([*postgres, *os.get_exec_path(), "/usr/sbin"]))
    if found is None:
        raise RuntimeError(f"{name} was not found. Install the {package} package.")
    return found


@contextmanager
def _create_directory() -> Iterator[Path]:
    # Root's TMPDIR may be closed to `nobody`.
    parent = "/tmp" if os.geteuid() == 0 else None
    with tempfile.TemporaryDirectory(prefix="tidegate-db-", dir=parent) as directory:
        if os.geteuid() == 0:
            shutil.chown(directory, "nobody")
        yield Path(directory)


def _build_process_options(command: list[str], directory: Path) -> dict[str, Any]:
    options = {"cwd": directory, "stdin": subprocess.DEVNULL, "stderr": subprocess.STDOUT}
    # MySQL changes its user itself, because the checkout may be closed to `nobody`.
    if os.geteuid() == 0 and "--user=nobody" not in command:
        account = pwd.getpwnam("nobody")
        options |= {"user": account.pw_uid, "group": account.pw_gid, "extra_groups": []}
    return options


def _run(command: list[str], directory: Path) -> None:
    options = _build_process_options(command, directory)
    result = subprocess.run(
        command, stdout=subprocess.PIPE, text=True, timeout=TIMEOUT, check=False, **options
    )
    if result.returncode:
        raise RuntimeError(f"{command[0]} failed:\n{result.stdout}")
