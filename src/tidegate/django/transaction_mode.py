"""Defaults SQLite's ``transaction_mode`` to ``IMMEDIATE``, except on read-only databases.

A deferred transaction that has read fails at once if another connection writes. An immediate one
waits for the lock instead, but also if it only reads. So a system check reports the choice.
"""

from __future__ import annotations

import os
import re
from typing import Any, Final

from django.core import checks
from django.db.backends.signals import connection_created

_READ_ONLY_URI: Final = re.compile(r"file:.*[?&](mode=ro|immutable=(1|on|true|yes))(&|$)")
_QUERY_ONLY: Final = re.compile(r"query_only\s*[=(]\s*['\"]?(1|on|true|yes)\b", re.IGNORECASE)

_chosen: Final[list[str]] = []  # the aliases whose mode the app has set


def choose_transaction_mode(connection: Any) -> None:
    """Set the mode of a SQLite database, unless the project has, or the database is read-only."""
    settings = connection.settings_dict
    if "transaction_mode" in settings["OPTIONS"] or _is_read_only(settings):
        return
    settings["OPTIONS"]["transaction_mode"] = "IMMEDIATE"
    _chosen.append(connection.alias)
    connection_created.connect(_spare_read_only_connection)
    if settings["ATOMIC_REQUESTS"]:
        from tidegate.django import atomic_requests  # noqa: PLC0415 - needs sqlite3

        atomic_requests.defer_reading_requests(connection.alias)


def check_transaction_mode() -> list[Any]:
    """Return a message for each database whose mode the app has chosen."""
    return [
        checks.Info(
            f"Tidegate has set transaction_mode to IMMEDIATE for the SQLite database {alias!r}.",
            hint=(
                f'Choose it yourself in DATABASES[{alias!r}]["OPTIONS"]. With "transaction_mode": '
                '"IMMEDIATE", every atomic() block waits for other writers, even if it only '
                'reads. With "transaction_mode": None, as in plain Django, a block that reads and '
                'then writes can fail with "database is locked". To keep the default, which spares '
                "GET requests under ATOMIC_REQUESTS, silence this check."
            ),
            id="tidegate.I001",
        )
        for alias in _chosen
    ]


def _is_read_only(settings: dict[str, Any]) -> bool:
    name = str(settings["NAME"] or "")
    if _READ_ONLY_URI.match(name) or _QUERY_ONLY.search(
        settings["OPTIONS"].get("init_command", "")
    ):
        return True
    return os.access(name, os.F_OK) and not os.access(name, os.W_OK)


def _spare_read_only_connection(connection: Any, **_: object) -> None:
    """Begin as Django would while ``query_only`` is on, because ``BEGIN IMMEDIATE`` then fails.

    The project may send that pragma at any time, as from its own receiver of this signal.
    """
    if connection.alias not in _chosen or connection.vendor != "sqlite":
        return
    begin_as_configured = getattr(type(connection), "_start_transaction_under_autocommit", None)
    if begin_as_configured is None:
        return  # another version of Django; the failure names its cause

    def begin() -> None:
        (is_read_only,) = connection.connection.execute("PRAGMA query_only").fetchone()
        if is_read_only:
            connection.cursor().execute("BEGIN")
        else:
            begin_as_configured(connection)

    vars(connection).setdefault("_start_transaction_under_autocommit", begin)
