"""Writes live events through an application's SQLAlchemy connections."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final
from weakref import WeakKeyDictionary

import sqlalchemy as sa

from tidegate.backends.sql.database import Database
from tidegate.backends.sql.engines import describe_engine
from tidegate.backends.sql.sqlite_application import MEMORY
from tidegate.capture.frames import build_outbox_row
from tidegate.capture.recording import is_capturing
from tidegate.events.outbox.backlog_check import BacklogCheck
from tidegate.events.outbox.log import LogWriter
from tidegate.events.outbox.sqlalchemy_writer import Writer
from tidegate.events.sql.tables import Tables

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from sqlalchemy.orm import Session

    from tidegate.config.events import OutboxTransportConfig
    from tidegate.events.outbox.log import Log
    from tidegate.events.transports.base import Frame


MIGRATION_ADVICE: Final = (
    "Create them with your own migrations (`alembic revision --autogenerate`, then `alembic "
    "upgrade head`) or `create_all`. Both must come after the import of the module that calls "
    "`live.watch`, also in tests. Without either, run `tidegate db upgrade --url URL`."
)

_FLUSH_COMMAND: Final = "tidegate outbox flush MODULE:LIVE"
_LOG: Final = logging.getLogger("tidegate.live")


class Outbox:
    """The outbox table in an engine's database.

    Args:
        engine: the application's engine.
        url: the URL that the relay connects to.
        config: the outbox's settings.
        log: takes the events instead of the outbox table; see `choose_log`.

    Raises:
        InvalidConfig: the URL is invalid, or the database is not supported.
    """

    def __init__(
        self, engine: sa.Engine, url: str, config: OutboxTransportConfig, log: Log | None = None
    ) -> None:
        self._config = config
        self._engine = engine
        self._url = describe_engine(engine)
        self._in_memory = self._url.database == MEMORY
        self._database = Database(str(self._url) if self._in_memory else url, allow_memory=True)
        self._database.migration_advice = MIGRATION_ADVICE
        self._log = None if log is None or self._in_memory else LogWriter(log, config.completed_ttl)
        self._known: WeakKeyDictionary[sa.Pool, bool] = WeakKeyDictionary()
        self._warned = False
        self.start_relay: Callable[[], bool] = lambda: False
        """See `BacklogCheck`."""
        self.use_schema(None)

    def use_schema(self, schema: str | None) -> None:
        """Set the table's PostgreSQL schema. With ``None``, the relay's search path decides."""
        self.schema = schema
        table = Tables(sa.MetaData(schema=schema)).outbox
        database = self._database
        check = BacklogCheck(
            database.dialect,
            database.name,
            self._config,
            label=str(database),
            command=_FLUSH_COMMAND,
            start_relay=lambda: self.start_relay(),  # noqa: PLW0108 - it is replaced later
        )
        notify = self._config.notify == "on"
        self._writer = Writer(
            self._database, table, notify=notify, backlog_check=check, log=self._log
        )

    def is_reached_by(self, bind: sa.Engine | sa.Connection) -> bool:
        """Return whether an engine uses this database. Like the bus, this ignores hosts."""
        pool = bind.engine.pool
        if pool is self._engine.pool:
            return True
        if (known := self._known.get(pool)) is None:
            own = self._url
            other = describe_engine(bind.engine)
            same = (own.drivername, own.database) == (other.drivername, other.database)
            known = self._known[pool] = same and not self._in_memory
        return known

    def find_bind(self, session: Session) -> sa.Engine | sa.Connection | None:
        """Return the session's engine or connection for this database, if it has one."""
        candidates = [*session.binds.values()]
        with suppress(sa.exc.UnboundExecutionError):
            candidates.insert(0, session.get_bind(clause=self._writer.insert))
        return next(filter(self.is_reached_by, candidates), None)

    def write(self, connection: sa.Connection, frames: Iterable[Frame]) -> None:
        """Insert frames with one statement. Another database, such as a test's, gets none.

        Raises:
            SchemaMismatch: the table is missing.
        """
        if self.is_reached_by(connection):
            self._writer.write_batch(connection, [*map(build_outbox_row, frames)])
        else:
            self.warn_unreached()

    def warn_unreached(self) -> None:
        """Log once that events were published on another database, unless a test captures them."""
        if not self._warned and not is_capturing():
            self._warned = True
            _LOG.warning(
                "A session that is not connected to %s published live events, and no client will "
                "receive them. Unless this is a test, give Live the engine of that session.",
                self._database,
            )
