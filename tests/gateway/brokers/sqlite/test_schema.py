import contextlib
import os
import sqlite3
import stat
import subprocess
import sys

import pytest

from tidegate.errors import BrokerUnavailable, ConfigError
from tidegate.gateway.brokers.sqlite.schema import (
    APPLICATION_ID,
    SCHEMA_VERSION,
    FileLock,
    checked_synchronous,
    connect,
    create_file,
    open_writer,
)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "history.db"


def opened(path):
    create_file(path)
    return contextlib.closing(open_writer(path, "full"))


def pragma(connection, name):
    return connection.execute(f"PRAGMA {name}").fetchone()[0]


def test_new_file_has_expected_pragmas(path):
    with opened(path) as connection:
        assert pragma(connection, "application_id") == APPLICATION_ID
        assert pragma(connection, "user_version") == SCHEMA_VERSION
        assert pragma(connection, "journal_mode") == "wal"
        assert pragma(connection, "auto_vacuum") == 2
        assert pragma(connection, "synchronous") == 2


def test_lookups_use_indexes(path):
    with opened(path) as connection:
        plan = connection.execute(
            "EXPLAIN QUERY PLAN SELECT * FROM events WHERE channel = 1 AND position > 'x'"
            " ORDER BY position"
        ).fetchall()
        assert [step[3] for step in plan] == [
            "SEARCH events USING INDEX events_position (channel=? AND position>?)"
        ]
        plan = connection.execute(
            "EXPLAIN QUERY PLAN SELECT channel, key FROM keys WHERE expires <= 1 LIMIT 2"
        ).fetchall()
        assert "COVERING INDEX keys_expires" in plan[0][3]


def test_a_file_of_a_later_version_is_refused(path):
    with opened(path) as connection:
        connection.execute(f"PRAGMA user_version = {SCHEMA_VERSION + 1}")
    with pytest.raises(ConfigError, match=r"history\.db was written by a later version"):
        open_writer(path, "full")


@pytest.mark.parametrize(
    "statement",
    ["CREATE TABLE t (c)", "PRAGMA application_id = 7", "PRAGMA user_version = 3"],
)
def test_a_file_of_another_program_is_refused_and_left_alone(path, statement):
    with contextlib.closing(sqlite3.connect(path)) as connection:
        connection.execute(statement)
        connection.commit()
    before = path.read_bytes()
    with pytest.raises(ConfigError, match=r"history\.db belongs to another program"):
        open_writer(path, "full")
    assert path.read_bytes() == before


def test_connect_does_not_create_the_file(path):
    with pytest.raises(sqlite3.OperationalError):
        connect(path)
    assert not path.exists()


@pytest.mark.parametrize("name", ["with space.db", "50%.db", "a?b#c.db", "ä.db"])
def test_unusual_file_names_work(tmp_path, name):
    path = tmp_path / name
    with opened(path):
        assert path.exists()
    assert {file.name for file in tmp_path.iterdir()} == {name}


def test_create_file_error_names_the_path(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match="the folder"):
        create_file(tmp_path / "file" / "history.db")
    with pytest.raises(ConfigError, match="cannot be opened: Is a directory"):
        create_file(tmp_path)


def test_file_lock_is_exclusive(path):
    with FileLock(path) as lock:
        with pytest.raises(BrokerUnavailable, match=f"in use .*process {os.getpid()}"):
            FileLock(path)
        lock.release()
        with FileLock(path):
            pass
        lock.release()
    assert stat.S_IMODE(path.with_name("history.db.lock").stat().st_mode) == 0o600


def test_lock_error_names_the_lock_file(tmp_path):
    (tmp_path / "history.db.lock").mkdir()
    with pytest.raises(ConfigError, match=r"history\.db\.lock cannot be opened"):
        FileLock(tmp_path / "history.db")


def test_a_child_process_does_not_keep_the_lock(path):
    with FileLock(path):
        child = subprocess.Popen(
            [sys.executable, "-c", "input()"], stdin=subprocess.PIPE, close_fds=False
        )
    with child:
        with FileLock(path):
            pass
        child.stdin.close()


def test_synchronous_is_full_or_normal():
    assert [checked_synchronous(value) for value in ("full", "normal")] == ["full", "normal"]
    for value in ("", "FULL", "off"):
        with pytest.raises(ConfigError, match="full or normal"):
            checked_synchronous(value)
