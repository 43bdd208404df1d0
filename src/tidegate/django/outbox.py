"""A Django database's outbox, written through Django's cursor and without SQLAlchemy."""

from __future__ import annotations

import os
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from django import conf
from django.apps import apps
from django.db import connections

# First, because threads wait for each other at this module; see ``preloading.py``.
from tidegate.capture.frames import build_outbox_row

# isort: split
from tidegate.backends.sql.missing_tables import is_missing_table
from tidegate.config.live import read_outbox_config
from tidegate.django.conf import read_settings
from tidegate.django.databases import build_url, find_log, is_test_database, read_name
from tidegate.errors import ConfigError, SchemaMismatch
from tidegate.events.outbox.backlog_check import BacklogCheck
from tidegate.events.outbox.log import LogWriter
from tidegate.events.outbox.notifier import announce_write
from tidegate.events.outbox.writer import SELECT_SCHEMAS, DbapiWriter, has_default_schema

if TYPE_CHECKING:
    from collections.abc import Iterable

    from tidegate.events.transports.base import Frame


class Outbox:
    """The outbox of one alias. The connections of all threads share it."""

    def __init__(self, connection: Any) -> None:
        self._name = read_name(connection)
        self._writer = _create_writer(connection)
        self._schema: str | None = None  # on PostgreSQL, the first write finds it
        if connection.vendor == "mysql":
            self._schema = self._name
        elif connection.vendor == "sqlite":
            self._schema = "main"

    def write(self, connection: Any, frames: Iterable[Frame]) -> None:
        """Insert frames in the connection's transaction.

        Raises:
            SchemaMismatch: the tables are missing.
        """
        rows = [build_outbox_row(frame) for frame in frames]
        try:
            if self._schema is None:
                self._schema = _find_schema(connection, rows[0]["event_type"])
            self._writer.insert_dbapi(connection, self._schema, rows)
        except Exception as error:
            if isinstance(error, SchemaMismatch) or is_missing_table(error):
                raise SchemaMismatch(
                    f"Tidegate's tables are missing in the database {connection.alias!r}. "
                    f"Run `manage.py migrate --database {connection.alias}`."
                ) from error
            raise
        announce_write(self._name)


def get_outbox(connection: Any) -> Outbox:
    """Return the outbox of a connection's current database, which a test runner may replace."""
    settings = connection.settings_dict
    address = settings["NAME"], settings["HOST"], settings["PORT"], settings["USER"]
    server_options = settings["OPTIONS"].get("options")  # they may set the search path
    return _get_outbox(connection.alias, *address, server_options)


@lru_cache(maxsize=64)
def _get_outbox(alias: str, *_identity: object) -> Outbox:
    """The further arguments only give each database of an alias its own entry in the cache."""
    return Outbox(connections[alias])


def _create_writer(connection: Any) -> DbapiWriter:
    dialect = connection.vendor
    if is_test_database(connection):  # tests may count their on_commit callbacks; relays also poll
        return DbapiWriter(dialect, notify=False)
    try:
        config = read_outbox_config(read_settings().options)
    except ConfigError:  # it must fail no write; the first stream reports it
        config = read_outbox_config({})
    check = BacklogCheck(
        dialect,
        read_name(connection),
        config,
        label=f"the database {connection.alias!r}",
        command=f"tidegate outbox flush --django {conf.settings.SETTINGS_MODULE or 'SETTINGS'}",
        start_relay=_start_relay,
    )
    writer = DbapiWriter(dialect, notify=config.notify == "on", backlog_check=check)
    if (log := find_log(connection)) is not None:
        writer.log = LogWriter(log, config.completed_ttl)
    return writer


def _start_relay() -> bool:
    if apps.get_app_config("tidegate").server_pid != os.getpid():
        return False
    from tidegate.django.runtime import start_relay  # noqa: PLC0415 - imports the gateway

    return start_relay()


def _find_schema(connection: Any, event_type: str) -> str:
    """Return the PostgreSQL schema that the relay reads."""
    with connection.cursor() as cursor:
        cursor.execute(SELECT_SCHEMAS)
        visible = dict(cursor.fetchall())
    if not visible:
        raise SchemaMismatch("No schema has the table tidegate_outbox.")
    if has_default_schema(visible, str(connection.settings_dict["OPTIONS"].get("options", ""))):
        return "public"
    # Only a connection like the relay's can tell. Streams enter SQLAlchemy by the same module.
    from tidegate.backends.sql.database import Database  # noqa: PLC0415
    from tidegate.events.outbox.sqlalchemy_writer import choose_schema  # noqa: PLC0415

    return choose_schema(Database(build_url(connection)), visible, event_type)
