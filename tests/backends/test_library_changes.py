"""A change in the internals of a driver or an engine is refused or reported."""

import socket
import sqlite3

import aiosqlite
import pymysql
import pytest
import sqlalchemy as sa
from django.db.backends.base.base import BaseDatabaseWrapper

from tidegate._internal.private_names import warn_about_private_name
from tidegate.backends.sql import application_engine, django, pool, sqlite_driver, watchdog
from tidegate.backends.sql.database import Database
from tidegate.backends.sql.sqlite_application import find_path
from tidegate.errors import ConfigError


@pytest.fixture(autouse=True)
def repeat_checks():
    """Each check runs once per process."""
    checks = (
        application_engine._warn_if_arguments_are_hidden,
        sqlite_driver.check_aiosqlite,
        warn_about_private_name,
    )
    for check in checks:
        check.cache_clear()
    yield
    for check in checks:
        check.cache_clear()


def test_an_engine_with_a_creator_causes_no_warning(tmp_path, caplog):
    path = tmp_path.resolve() / "app.db"
    engine = sa.create_engine(f"sqlite:///{path}", creator=lambda: sqlite3.connect(path))
    assert (find_path(engine), caplog.messages) == (str(path), [])


def test_hidden_arguments_of_an_engine_are_reported(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(application_engine, "_read_closure", lambda _: {"cparams": {}})
    path = tmp_path.resolve() / "app.db"
    for _ in range(2):
        assert find_path(sa.create_engine(f"sqlite:///{path}")) == str(path)
    (warning,) = caplog.messages
    assert "SQLAlchemy no longer uses cargs_tup" in warning


async def test_a_changed_aiosqlite_is_refused(tmp_path, monkeypatch):
    sqlite_driver.check_aiosqlite()
    sqlite_driver.check_aiosqlite.cache_clear()
    monkeypatch.delattr(aiosqlite.Connection, "_execute")
    with pytest.raises(ConfigError, match="no longer has _execute"):
        async with Database(f"sqlite:///{tmp_path}/app.db").begin():
            pass


def test_a_missing_method_of_djangos_connection_is_reported(monkeypatch, caplog):
    django._warn_about_missing_methods()
    assert not caplog.messages
    monkeypatch.delattr(BaseDatabaseWrapper, "_commit")
    django._warn_about_missing_methods()
    (warning,) = caplog.messages
    assert "no longer uses DatabaseWrapper._commit" in warning


def test_a_missing_read_timeout_is_reported(caplog):
    driver = pymysql.Connection(read_timeout=10, defer_connect=True)
    pool._remove_read_timeout(driver)
    assert (driver._read_timeout, caplog.messages) == (None, [])
    del driver._read_timeout
    pool._remove_read_timeout(driver)
    (warning,) = caplog.messages
    assert "no longer uses _read_timeout" in warning


@pytest.mark.linux
def test_a_hidden_socket_is_reported(monkeypatch, caplog):
    class OwnConnection(pymysql.Connection):
        def __del__(self):
            pass

    def watch(driver):
        watchdog.ConnectionWatch(watchdog.Watchdog("test", "postgresql", lambda _: []), driver)

    driver = OwnConnection(defer_connect=True)
    watch(driver)  # as if it were closed
    with socket.socket(socket.AF_UNIX) as driver._sock:
        watch(driver)
    watch(object())  # an unknown driver
    assert not caplog.messages

    del driver._sock
    monkeypatch.delattr(pymysql.Connection, "_sock")
    watch(driver)
    watch(driver)
    (warning,) = caplog.messages
    assert "pymysql no longer uses _transport or _writer or _sock" in warning
