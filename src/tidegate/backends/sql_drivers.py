"""Turns the database URLs of providers and other libraries into each driver's connections."""

from __future__ import annotations

import asyncio
import importlib
import os
import re
import ssl
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

import sqlalchemy as sa

from tidegate.errors import InvalidConfig

if TYPE_CHECKING:
    from collections.abc import Sequence


CONNECT_TIMEOUT: Final = 10

_CANCEL_DELAY: Final = 0.25
_HOST_LIST: Final = re.compile(
    r"(post[\w+]+://(?:[^@]*@)?)([^/?@]*(?:,|%2[Ff])[^/?@]*)([/?][^@]*|)"
)
_ADDRESS: Final = re.compile(r"\[(.+)\](?::(\d+))?|([^:]*):(\d+)")
# Client options of SQLAlchemy, Prisma, JDBC and providers, which no server accepts.
_FOREIGN_OPTIONS: Final = (
    *("connection_limit", "pool_timeout", "socket_timeout", "pgbouncer", "supa", "reconnect"),
    *("prepare_threshold", "prepared_statement_cache_size", "statement_cache_size", "pool"),
    *("allowPublicKeyRetrieval", "serverTimezone", "parseTime", "connect_timeout", "encoding"),
    *("command_timeout", "timeout", "conn_max_age", "conn_health_checks", "pool_max_conns"),
    *("autoReconnect", "characterEncoding", "useUnicode", "prepareThreshold", "connectTimeout"),
    "listen_url",  # the broker's
)
_LIBPQ_OPTIONS: Final = (
    *("channel_binding", "gssencmode", "tcp_user_timeout", "load_balance_hosts", "sslsni"),
    *("keepalives", "keepalives_count", "keepalives_idle", "keepalives_interval"),
    *("fallback_application_name", "sslcompression", "client_encoding"),
)
_TLS_MODES: Final = {
    **dict.fromkeys(("true", "1", "required", "no-verify", "skip-verify"), "require"),
    **dict.fromkeys(("false", "0", "disabled"), "disable"),
    **dict.fromkeys(("verify-identity", "strict", '{"rejectunauthorized":true}'), "verify-full"),
    "accept-invalid-certs": "require",
    "preferred": "prefer",
}
_MYSQL_MODE_OPTIONS: Final = ("sslmode", "sslaccept", "ssl", "usessl", "tls")
_MYSQL_TLS_OPTIONS: Final = (
    *_MYSQL_MODE_OPTIONS,
    *("sslca", "sslcapath", "sslcert", "sslkey", "sslcipher", "ssldisabled"),
    *("sslcheckhostname", "sslverifycert", "sslverifyidentity"),
)
_MYSQL_MAY_NEED_TLS: Final = ((1045,), (2061,), (3159,))


def parse_url(text: str | sa.URL) -> sa.URL:
    """Like `sqlalchemy.make_url`, but also accept libpq's host lists and socket directories."""
    if isinstance(text, str) and (listed := _HOST_LIST.fullmatch(text)):
        return sa.make_url(listed[1] + listed[3]).update_query_dict({"host": unquote(listed[2])})
    return sa.make_url(text)


class PostgresConnector:
    """Connects with asyncpg, or describes a connection for psycopg."""

    def __init__(self, url: sa.URL) -> None:
        query = {name: ",".join(values) for name, values in url.normalized_query.items()}
        hosts = query.pop("host", url.host or "").split(",")
        ports = query.pop("port", str(url.port or "")).split(",")
        self._addresses = [
            (found[1] or found[3], found[2] or found[4] or port)
            if (found := _ADDRESS.fullmatch(host))
            else (host, port)
            for host, port in zip(hosts, ports * len(hosts), strict=False)
        ]
        if len(hosts) > 1:
            query.setdefault("target_session_attrs", "read-write")
        if mode := query.pop("ssl", None) or query.get("sslmode"):
            query["sslmode"] = _normalize_tls_mode(mode)
        if query.get("schema") == "public":  # Prisma's default; a pooler may refuse any search path
            del query["schema"]
        if schema := query.pop("schema", None) or query.pop("currentSchema", None):
            query["search_path"] = schema
        if "application_name" not in query.get("options", ""):
            query.setdefault("application_name", os.environ.get("PGAPPNAME") or "tidegate")
        self.ignored = tuple(sorted(query.keys() & {*_FOREIGN_OPTIONS, *_LIBPQ_OPTIONS}))
        url = sa.URL.create("postgresql", url.username, url.password, database=url.database)
        self._url = url.set(query=query).difference_update_query(_FOREIGN_OPTIONS)

    async def connect(self) -> Any:
        """Return a connection to the first host that responds and suits the URL."""
        url, options = self._url.difference_update_query(_LIBPQ_OPTIONS), {}
        if url.query.get("sslrootcert") == "system":
            url, options = url.difference_update_query(["sslrootcert"]), {"ssl": True}
        addresses = self._addresses
        # One by one, because asyncpg would spend its whole timeout on a silent first host.
        for tried, (host, port) in enumerate(addresses, 1):
            try:
                return await _connect_asyncpg(
                    url.render_as_string(hide_password=False),
                    host=host or None,
                    port=int(port) if port else None,
                    timeout=CONNECT_TIMEOUT if len(addresses) == 1 else CONNECT_TIMEOUT / 3,
                    statement_cache_size=0,
                    **options,
                )
            except Exception:
                self._addresses = addresses[tried:] + addresses[:tried]
                if tried == len(addresses):
                    raise
        raise AssertionError

    async def fetch(self, connection: Any, statement: str) -> Sequence[Any]:
        """Return a statement's rows."""
        return list(await connection.fetch(statement))

    def abort(self, connection: Any) -> None:
        """Close a connection without waiting for the server."""
        connection.terminate()

    def describe_sync(self, driver: str) -> tuple[sa.URL, dict[str, Any]]:
        """Return the URL and ``connect_args`` for a synchronous driver."""
        hosts, ports = map(",".join, zip(*self._addresses, strict=True))
        given = {"host": hosts, "port": ports, "connect_timeout": CONNECT_TIMEOUT}
        options: dict[str, Any] = {name: value for name, value in given.items() if value}
        query = self._url.query
        if path := str(query.get("search_path", "")).replace(" ", r"\ "):
            options["options"] = f"{query.get('options', '')} -csearch_path={path}"
        if driver == "psycopg":
            options["prepare_threshold"] = None  # for PgBouncer
        url = self._url.difference_update_query(["search_path"])
        return url.set(drivername=f"postgresql+{driver}"), options


class MySqlConnector:
    """Connects with asyncmy, or describes a connection for PyMySQL or mysqlclient.

    Without TLS options it switches to TLS when the login needs it, as MySQL 8's first one does.
    """

    def __init__(self, url: sa.URL, idle_timeout: float) -> None:
        spelled = {name: re.sub("[-_]", "", name.lower()) for name in url.query}
        names = [name for name in url.query if spelled[name] in _MYSQL_TLS_OPTIONS]
        self._tls = tls = {spelled[name]: str(url.query[name]) for name in names}
        self._url = url.difference_update_query([*names, *_FOREIGN_OPTIONS])
        self.ignored = tuple(sorted(url.query.keys() & _FOREIGN_OPTIONS))
        self._idle_timeout = idle_timeout
        flags = {name: _normalize_tls_mode(value) for name, value in tls.items()}
        mode = next((flags[name] for name in _MYSQL_MODE_OPTIONS if name in tls), None)
        if mode not in (None, "disable", "prefer", "require", "verify-ca", "verify-full"):
            raise InvalidConfig(
                f"The database URL has the unknown TLS mode {mode!r}. Set ssl-mode to DISABLED, "
                "PREFERRED, REQUIRED, VERIFY_CA or VERIFY_IDENTITY."
            )
        has_ca = bool(tls.keys() & {"sslca", "sslcapath"})
        identity = flags.get("sslverifyidentity") or flags.get("sslcheckhostname")
        if flags.get("ssldisabled") == "require":
            mode = "disable"
        elif mode in (None, "require"):
            if identity == "require" or (has_ca and identity is None and "sslmode" not in tls):
                mode = "verify-full"
            elif has_ca or flags.get("sslverifycert") == "require":
                mode = "verify-ca"
            elif tls.keys() - {"ssldisabled"}:
                mode = "require"
        self._mode = mode
        self._encrypt = mode not in (None, "disable")

    async def connect(self) -> Any:
        """Return a connection."""
        url = self._url.set(drivername="mysql+asyncmy")
        dialect: Any = url.get_dialect()
        options = dialect(dbapi=dialect.import_dbapi()).create_connect_args(url)[1]
        # Releases the locks of a frozen process.
        options["init_command"] = f"SET SESSION wait_timeout = {self._idle_timeout:.0f}"
        encrypt = self._encrypt
        async with asyncio.timeout(CONNECT_TIMEOUT):
            try:
                return await self._open(options, encrypt=encrypt)
            except Exception as error:
                may_help = encrypt or error.args[:1] in _MYSQL_MAY_NEED_TLS
                if self._mode not in (None, "prefer") or not may_help:
                    raise
                try:
                    connection = await self._open(options, encrypt=not encrypt)
                except Exception as second:  # noqa: BLE001 - report the one that the server sent
                    raise (second if 1000 <= _find_code(second) < 2000 else error) from None
                self._encrypt = not encrypt
                return connection

    async def fetch(self, connection: Any, statement: str) -> Sequence[Any]:
        """Return a statement's rows."""
        cursor = connection.cursor()
        await cursor.execute(statement)
        return list(await cursor.fetchall())

    def abort(self, connection: Any) -> None:
        """Close a connection without waiting for the server."""
        connection.close()

    def describe_sync(self, driver: str) -> tuple[sa.URL, dict[str, Any]]:
        """Return the URL and ``connect_args`` for a synchronous driver."""
        options: dict[str, Any] = {"connect_timeout": CONNECT_TIMEOUT}
        if driver == "pymysql":
            options["read_timeout"] = CONNECT_TIMEOUT  # for the login; removed after it
            if self._encrypt and self._mode != "prefer":
                options["ssl"] = self._create_context()
        elif self._mode is not None:
            modes = {"disable": "DISABLED", "prefer": "PREFERRED", "require": "REQUIRED"}
            modes |= {"verify-ca": "VERIFY_CA", "verify-full": "VERIFY_IDENTITY"}
            files = "sslca", "sslcapath", "sslcert", "sslkey", "sslcipher"
            options["ssl_mode"] = modes[self._mode]
            if given := {name[3:]: self._tls[name] for name in files if name in self._tls}:
                options["ssl"] = given
        return self._url.set(drivername=f"mysql+{driver}"), options

    async def _open(self, options: dict[str, Any], *, encrypt: bool) -> Any:
        context = self._create_context() if encrypt else None
        connection = importlib.import_module("asyncmy").Connection(**options, ssl=context)
        try:
            await connection.connect()
        except BaseException:
            connection.close()
            raise
        return connection

    def _create_context(self) -> ssl.SSLContext:
        tls, context = self._tls, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = self._mode == "verify-full"
        if self._mode not in ("verify-ca", "verify-full"):
            context.verify_mode = ssl.CERT_NONE  # as in MySQL's own client
        elif tls.keys() & {"sslca", "sslcapath"}:
            context.load_verify_locations(tls.get("sslca"), tls.get("sslcapath"))
        else:
            context.load_default_certs()
        if "sslcert" in tls:
            context.load_cert_chain(tls["sslcert"], tls.get("sslkey"))
        if "sslcipher" in tls:
            context.set_ciphers(tls["sslcipher"])
        return context


async def _connect_asyncpg(url: str, **options: Any) -> Any:
    """Delay a cancellation briefly. asyncpg leaks an exception if it comes as the socket opens."""
    connecting = asyncio.create_task(importlib.import_module("asyncpg").connect(url, **options))
    try:
        return await asyncio.shield(connecting)
    except asyncio.CancelledError:
        try:
            await asyncio.wait([connecting], timeout=_CANCEL_DELAY)
        finally:
            connecting.cancel()
            with suppress(Exception, asyncio.CancelledError):
                (await connecting).terminate()
        raise


def _normalize_tls_mode(mode: str) -> str:
    """Return libpq's name for a TLS mode."""
    mode = mode.lower().replace("_", "-")
    return _TLS_MODES.get(mode, mode)


def _find_code(error: Exception) -> int:
    return error.args[0] if error.args and isinstance(error.args[0], int) else 0
