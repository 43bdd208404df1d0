"""Translates Django's ``DATABASES`` into Tidegate's terms, also under a test runner."""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections, router
from django.db.backends.base.creation import TEST_DATABASE_PREFIX

from tidegate.backends.sql import libpq
from tidegate.capture.database import VENDORS
from tidegate.django.conf import read_settings
from tidegate.django.tenants import has_shared_outbox
from tidegate.django.transaction_mode import choose_transaction_mode

if TYPE_CHECKING:
    from tidegate.events.outbox.log import Log

IN_MEMORY: Final = ":memory:"

# The other OPTIONS configure Django or its driver, and would be sent to the server.
_PASSED: Final = {
    "postgresql": (*libpq.FOLLOWED, "assume_role"),
    "mysql": (
        *("unix_socket", "read_default_file", "read_default_group"),
        *("ssl_mode", "ssl_ca", "ssl_capath", "ssl_cert", "ssl_key", "ssl_cipher"),
        *("ssl_disabled", "ssl_verify_cert", "ssl_verify_identity"),
    ),
}
_configured_names: Final[dict[str, str]] = {}


def prepare_databases() -> None:
    """Remember the configured names, and let SQLite transactions wait for other writers."""
    for connection in _list_usable():
        _configured_names.setdefault(connection.alias, read_name(connection))
        if connection.vendor == "sqlite":
            choose_transaction_mode(connection)


def list_aliases() -> list[str]:
    """Return the databases that carry events. On PostgreSQL, the first also holds the history.

    Raises:
        ImproperlyConfigured: there is none, or ``TIDEGATE`` names an unusable one.
    """
    usable = [connection.alias for connection in _list_usable()]
    aliases = read_settings().databases or [
        alias
        for alias in sorted(usable, key=lambda alias: alias != DEFAULT_DB_ALIAS)
        if (has_shared_outbox(alias) or router.allow_migrate(alias, "tidegate"))
        and not connections[alias].settings_dict["TEST"]["MIRROR"]
    ]
    if not aliases or set(aliases) - set(usable):
        raise ImproperlyConfigured(
            f"Tidegate cannot use the databases {aliases}. It needs a PostgreSQL, MySQL or SQLite "
            'database in DATABASES that your routers let the app "tidegate" migrate.'
        )
    return aliases


def find_log(connection: Any) -> Log | None:
    """Return the log that takes a SQLite database's events if the settings are the defaults."""
    from tidegate.events.outbox.log import Log  # noqa: PLC0415 - slow to import

    settings = read_settings()
    first = connections[list_aliases()[0]]  # the history lies beside it
    if settings.broker or settings.options.get("routes"):
        return None
    if not _is_real_sqlite_file(connection) or not _is_real_sqlite_file(first):
        return None
    return Log.beside(read_name(connection), read_name(first))


def _is_real_sqlite_file(connection: Any) -> bool:
    if connection.vendor != "sqlite" or is_test_database(connection):
        return False
    return read_name(connection) != IN_MEMORY


def read_name(connection: Any) -> str:
    """Return a database's current name; for SQLite, an absolute path or `IN_MEMORY`."""
    name = str(connection.settings_dict["NAME"] or "")
    if connection.vendor != "sqlite":
        return name
    if connection.is_in_memory_db() or name.startswith(f"file:{IN_MEMORY}"):
        return IN_MEMORY
    if name.startswith("file:"):
        name = unquote(name.removeprefix("file:").partition("?")[0])
    return str(Path(name).resolve())


def is_test_database(connection: Any) -> bool:
    """Return whether a test runner has replaced the configured database."""
    name = read_name(connection)
    if name == _configured_names.get(connection.alias, name):
        return False
    # An application can change the name too, as when it reads its credentials from a vault.
    if hasattr(sys.modules.get("django.core.mail"), "outbox"):  # the test environment adds it
        return True
    test = connection.settings_dict["TEST"]
    if name == IN_MEMORY or test["MIRROR"] or name.startswith(TEST_DATABASE_PREFIX):
        return True
    # A parallel run adds a suffix to the name.
    return bool(test["NAME"]) and Path(name).name.startswith(Path(test["NAME"]).stem)


def find_test_name(dialect: str, name: str) -> str | None:
    """Return the name of the test database that currently replaces a configured one."""
    for alias, configured in _configured_names.items():
        connection = connections[alias]
        # Any new name counts, because a bus must never stay on the real database during a test.
        if (connection.vendor, configured) == (dialect, name) and read_name(connection) != name:
            return read_name(connection)
    return None


def build_url(connection: Any) -> str:
    """Return the URL of a connection's current database."""
    import tidegate.backends.sql.database  # noqa: F401, PLC0415 - names the extra if SQLAlchemy is missing

    # isort: split
    import sqlalchemy as sa  # noqa: PLC0415

    vendor = connection.vendor
    given = connection.settings_dict
    name = read_name(connection)
    if vendor == "sqlite":
        return sa.URL.create(vendor, database=name).render_as_string()
    options = {key: value for key, value in given["OPTIONS"].items() if not _is_tls_option(key)}
    options |= _read_tls_options(connection)
    query = {key: str(options[key]) for key in _PASSED[vendor] if options.get(key)}
    if "assume_role" in query:
        query["role"] = query.pop("assume_role")
    host = given["HOST"] or None
    port = str(given["PORT"] or "")
    # A URL's host cannot be a socket's path or a list of servers, so those go into its query.
    if vendor == "postgresql" and host and (host.startswith("/") or "," in host):
        query["host"] = host
        if port:
            query["port"] = port
        host = None
        port = ""
    elif host and host.startswith("/"):
        query["unix_socket"] = host
        host = None
    return sa.URL.create(
        vendor,
        query.pop("user", given["USER"]) or None,
        query.pop("password", given["PASSWORD"]) or None,
        host,
        int(port) if port else None,
        name or None,
        query,
    ).render_as_string(hide_password=False)


def _read_tls_options(connection: Any) -> dict[str, Any]:
    """Return the TLS options that reach the driver, which a custom backend may have changed.

    Its other parameters may hold for one connection only, as an expiring password does.
    """
    try:
        parameters = connection.get_connection_params()
    except ImproperlyConfigured:  # an unused alias without a name must not affect the others
        parameters = connection.settings_dict["OPTIONS"]
    options = {key: value for key, value in parameters.items() if _is_tls_option(key)}
    tls = options.pop("ssl", None)  # of MySQL's drivers
    if isinstance(tls, dict | frozendict):
        options |= {f"ssl_{key}": value for key, value in tls.items()}
    if tls and not any(options.get(key) for key in _PASSED["mysql"]):
        options["ssl_mode"] = "REQUIRED"
    return options


def _is_tls_option(name: str) -> bool:
    return name.startswith("ssl") or name == "requiressl"


def list_connections() -> list[Any]:
    """Like ``connections.all()``, without an alias that lacks its driver, as a rare one may."""
    found = []
    for alias in connections:
        with suppress(ImproperlyConfigured, ImportError):
            found.append(connections[alias])
    return found


def _list_usable() -> list[Any]:
    return [connection for connection in list_connections() if connection.vendor in VENDORS]
