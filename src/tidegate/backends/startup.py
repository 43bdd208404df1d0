"""Waits at startup for a database or broker that is unreachable."""

from __future__ import annotations

import asyncio
import logging
import re
from typing import TYPE_CHECKING, Final

from tidegate._internal.clock import monotonic
from tidegate.errors import BrokerUnavailable, DatabaseUnavailable, TransportUnavailable

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable


_LOG: Final = logging.getLogger("tidegate.server")
_MAX_PAUSE: Final = 2.0
_LOG_INTERVAL: Final = 10.0

# The backends raise ConfigError for most wrong settings. These remain.
_WRONG_SQLSTATES: Final = ("0A", "22", "28", "3D", "3F", "42")  # values, login, names, privileges
# MySQL 8.4 answers some unknown users with 1524, as if their authentication plugin were missing.
_WRONG_MYSQL_CODES: Final = (1044, 1045, 1049, 1130, 1142, 1251, 1524, 1698, 3159)
_WRONG_TEXT: Final = re.compile(  # from PgBouncer, TLS and SQLite, which have no distinct codes
    r"authentication failed|no such (user|database)|certificate.verify.failed|wrong.version.number"
    r"|rejected SSL|needs the root certificate|unable to open database file|is not a database",
    re.IGNORECASE,
)


async def start_when_reachable(start: Callable[[], Awaitable[object]], deadline: float) -> None:
    """Repeat ``start`` during an outage. After the monotonic ``deadline``, raise its error."""
    pause = 0.1
    log_at = 0.0
    while True:
        try:
            await start()
        except (BrokerUnavailable, DatabaseUnavailable, TransportUnavailable) as error:
            left = deadline - monotonic()
            if not left > 0 or is_wrong_setting(error):
                raise
            if monotonic() >= log_at:
                log_at = monotonic() + _LOG_INTERVAL
                _LOG.warning("Waiting up to %.0f s for a backend: %s", left, error)
        else:
            return
        await asyncio.sleep(min(pause, left))
        pause = min(2 * pause, _MAX_PAUSE)


def is_wrong_setting(error: BaseException | None) -> bool:
    """Return whether an error or one of its causes will last until the settings change."""
    while error is not None:
        if (
            isinstance(error, ValueError)
            or str(getattr(error, "sqlstate", "")).startswith(_WRONG_SQLSTATES)
            or (error.args and error.args[0] in _WRONG_MYSQL_CODES)
            or _WRONG_TEXT.search(str(error))
        ):
            return True
        error = error.__cause__
    return False
