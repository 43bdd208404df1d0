"""Turns the database URLs of providers and other libraries into each driver's connections."""

from __future__ import annotations

import asyncio
import importlib
import logging
import re
import ssl
from contextlib import suppress
from itertools import zip_longest
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import unquote, urlencode

import sqlalchemy as sa

from tidegate.backends.sql import libpq
from tidegate.backends.sql.application_engine import (
    ENGINE_OPTION,
    find_checked_engine,
    read_asyncpg_objects,
    read_search_path,
)
from tidegate.errors import InvalidConfig

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


CONNECT_TIMEOUT: Final = 10
LISTEN_OPTION: Final = "listen_url"
"""The option of a PostgreSQL URL that names another URL for notifications."""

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
    "async_fallback",
    LISTEN_OPTION,  # on MySQL
)
# Whether a connection sees the outbox table, or null while no schema has one.
_SEES_TABLES: Final = (
    "SELECT bool_or(pg_table_is_visible(oid)) FROM pg_class WHERE relname = 'tidegate_outbox'"
)
_SEES_ANY: Final = (
    "SELECT bool_or(pg_table_is_visible(oid)) FROM pg_class "
    "WHERE relname IN ('tidegate_outbox', 'tidegate_broker_schema')"
)
# A pooler's refusal of startup options, and a server's of an unknown, invalid or reserved setting.
_BAD_OPTIONS: Final = ("08P01", "42601", "42704", "22023", "42501", "55P02")
_LOG: Final = logging.getLogger("tidegate.events")
_SET: Final = "SELECT set_config($1, $2, false)"
_MYSQL_OFFERS_TLS: Final = 1 << 11  # CLIENT_SSL, among the capabilities in the server's greeting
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
_MYSQL_TLS_FILE_OPTIONS: Final = ("ssl-ca", "ssl-capath", "ssl-cert", "ssl-key", "ssl-cipher")


def parse_url(text: str | sa.URL) -> sa.URL:
    """Like `sqlalchemy.make_url`, but also accept libpq's host lists and socket directories."""
    if isinstance(text, str) and (listed := _HOST_LIST.fullmatch(text)):
        return sa.make_url(listed[1] + listed[3]).update_query_dict({"host": unquote(listed[2])})
    return sa.make_url(text)


class PostgresConnector:
    """Connects with asyncpg, or describes a connection for psycopg.

    Service files and ``PG*`` variables are read for each connection, as libpq does.
    """

    def __init__(self, url: sa.URL) -> None:
        query = {name: ",".join(values) for name, values in url.normalized_query.items()}
        self._engine_key = query.pop(ENGINE_OPTION, None)
        query.pop(LISTEN_OPTION, None)  # `SharedPostgres` reads it
        self._driver = url.drivername.partition("+")[2]
        if mode := query.pop("ssl", None) or query.get("sslmode"):
            query["sslmode"] = _normalize_tls_mode(mode)
        if query.get("schema") == "public":  # Prisma's default; a pooler may refuse any search path
            del query["schema"]
        if schema := query.pop("schema", None) or query.pop("currentSchema", None):
            query["search_path"] = schema
        self.ignored = tuple(sorted(query.keys() & {*_FOREIGN_OPTIONS, *libpq.IGNORED}))
        parts = {"host": url.host, "port": url.port, "user": url.username, "password": url.password}
        parts["dbname"] = url.database or query.get("database")
        self._options = {name: str(value) for name, value in parts.items() if value}
        self._settings: dict[str, str] = {}  # the server's
        for name, value in query.items():
            if name in libpq.FOLLOWED or name in libpq.IGNORED:
                self._options[name] = value
            elif name not in (*_FOREIGN_OPTIONS, "database"):
                self._settings[name] = value
        self._first = 0  # the index of the host that responded last, and is tried first
        # The application's search path if only that leads to the tables, "" if ours does, and
        # None while there are no tables.
        self._search_path: str | None = None
        # Whether `options` from the environment apply, or None until a connection has shown it.
        self._inherits_options: bool | None = None

    async def connect(self) -> Any:
        """Return a connection to the first host that responds and suits the URL."""
        engine = find_checked_engine(self._engine_key)
        options = self._resolve(engine)
        inherited = "options" in options and not self._options.keys() & {"options", "service"}
        if inherited and engine is None and self._inherits_options is None:
            return await self._try_inherited_options(options)
        return await self._connect(options, engine)

    async def _try_inherited_options(self, options: dict[str, str]) -> Any:
        """Connect with ``PGOPTIONS``, unless only a connection without it reaches the tables.

        The variable applies to the whole process, so it may be meant for another database.
        """
        without = {name: value for name, value in options.items() if name != "options"}
        try:
            connection, sees_tables = await self._connect_and_look(options)
        except Exception as error:
            if getattr(error, "sqlstate", None) not in _BAD_OPTIONS:
                raise
            if (plain := await self._connect_if_visible(without)) is None:
                raise
            return plain
        if sees_tables is False:
            connection.terminate()
            return await self._connect_if_visible(without) or await self._connect(options, None)
        self._inherits_options = sees_tables
        return connection

    async def _connect_if_visible(self, options: dict[str, str]) -> Any:
        connection, sees_tables = await self._connect_and_look(options)
        if not sees_tables:
            connection.terminate()
            return None
        self._inherits_options = False
        _LOG.warning(
            "Ignored the options in PGOPTIONS or PGSERVICE, because Tidegate's tables can be "
            "reached only without them. To apply them, put options= or service= in the URL."
        )
        return connection

    async def _connect_and_look(self, options: dict[str, str]) -> tuple[Any, bool | None]:
        """Also return whether the connection sees Tidegate's tables; None if there are none."""
        connection = await self._connect(options, None)
        try:
            return connection, await connection.fetchval(_SEES_ANY, timeout=CONNECT_TIMEOUT)
        except BaseException:
            connection.terminate()
            raise

    async def _connect(self, options: dict[str, str], engine: sa.Engine | None) -> Any:
        servers = _list_servers(options)
        first = self._first
        # One by one, because asyncpg would spend its whole timeout on a silent first host.
        timeout = CONNECT_TIMEOUT if len(servers) == 1 else CONNECT_TIMEOUT / 3
        for tried in range(len(servers)):
            index = (first + tried) % len(servers)
            try:
                arguments = self._build_arguments(options, servers[index], engine)
                return await self._open(arguments | {"timeout": timeout}, engine)
            except Exception:
                self._first = index + 1
                if tried + 1 == len(servers):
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
        options: dict[str, Any] = self._resolve(find_checked_engine(self._engine_key))
        columns = zip(*_list_servers(options), strict=True)
        for name, values in zip(_Server._fields, columns, strict=True):
            if any(values):
                options[name] = ",".join(values)
        settings = self._settings | ({"search_path": path} if (path := self._search_path) else {})
        for name, value in settings.items():
            escaped = re.sub(r"[\\\s]", r"\\\g<0>", value)
            options["options"] = f"{options.get('options', '')} -c{name}={escaped}"
        options["connect_timeout"] = CONNECT_TIMEOUT
        if driver == "psycopg":
            options["prepare_threshold"] = None  # for PgBouncer
        return sa.URL.create(f"postgresql+{driver}", database=options.get("dbname")), options

    def _resolve(self, engine: sa.Engine | None) -> dict[str, str]:
        driver = self._driver if engine is None else engine.dialect.driver
        options = libpq.resolve_options(
            self._options, like_asyncpg=driver in ("asyncpg", "pg8000"), own_url=engine is None
        )
        if self._inherits_options is False:
            options.pop("options", None)
        if "application_name" not in options.get("options", ""):
            options.setdefault("application_name", "tidegate")
        if len(_list_servers(options)) > 1:
            options.setdefault("target_session_attrs", "read-write")
        return options

    def _build_arguments(
        self, options: dict[str, str], server: _Server, engine: sa.Engine | None
    ) -> dict[str, Any]:
        """Return the arguments of ``asyncpg.connect``."""
        host, address, port = server
        passed = (*libpq.TLS_OPTIONS, "passfile", "target_session_attrs", "krbsrvname", "gsslib")
        query = urlencode({name: options[name] for name in passed if name in options})
        settings = {k: options[k] for k in ("application_name", "options") if k in options}
        objects = {} if engine is None else read_asyncpg_objects(engine)
        return {
            "dsn": f"postgresql://?{query}",
            "host": address or host or None,
            "port": int(port) if port else None,
            "user": options.get("user"),
            "database": options.get("dbname"),
            "password": options.get("password")
            or libpq.find_password(options, host or address, port),
            "ssl": None if "ssl" in objects else libpq.create_tls_context(options, host),
            # Like Django, `_open` sets the role afterwards, because a pooler rejects it here.
            "server_settings": settings | {k: v for k, v in self._settings.items() if k != "role"},
            "statement_cache_size": 0,
            **objects,
        }

    async def _open(self, arguments: dict[str, Any], engine: sa.Engine | None) -> Any:
        connection = await _connect_asyncpg(**arguments)
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT):
                if role := self._settings.get("role"):
                    await connection.execute(_SET, "role", role)
                if engine is not None and self._search_path is None:
                    sees_tables = await connection.fetchval(_SEES_TABLES)
                    if sees_tables is not None:
                        self._search_path = "" if sees_tables else await read_search_path(engine)
                if self._search_path:
                    await connection.execute(_SET, "search_path", self._search_path)
        except BaseException:
            connection.terminate()
            raise
        return connection


class _Server(NamedTuple):
    """One entry of libpq's lists. Each part may be empty."""

    host: str
    hostaddr: str
    port: str


def _list_servers(options: Mapping[str, str]) -> list[_Server]:
    hosts, addresses, ports = (options.get(name, "").split(",") for name in _Server._fields)
    pairs = list(zip_longest(hosts, addresses, fillvalue=""))
    return [
        _Server(found[1] or found[3], address, found[2] or found[4] or port)
        if (found := _ADDRESS.fullmatch(host))
        else _Server(host, address, port)
        for (host, address), port in zip(pairs, ports * len(pairs), strict=False)
    ]


class _PromptlyClosingTls(ssl.SSLObject):
    """asyncmy cannot abort, and asyncio would wait 30 s for a silent server to confirm a close."""

    def unwrap(self) -> None:
        with suppress(ssl.SSLWantReadError):  # our own notice has been written
            super().unwrap()


class MySqlConnector:
    """Connects with asyncmy, or describes a connection for PyMySQL or mysqlclient.

    Without TLS options it encrypts if the server offers TLS, as MySQL's other clients do.
    """

    def __init__(self, url: sa.URL, idle_timeout: float) -> None:
        spelled = {name: re.sub("[-_]", "", name.lower()) for name in url.query}
        names = [name for name in url.query if spelled[name] in _MYSQL_TLS_OPTIONS]
        self._tls = tls = {spelled[name]: str(url.query[name]) for name in names}
        self._url = url.difference_update_query([*names, *_FOREIGN_OPTIONS, ENGINE_OPTION])
        self._engine_key = str(url.query.get(ENGINE_OPTION, ""))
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
        self._expects_tls = True  # false while the latest attempt has met a server that offers none

    async def connect(self) -> Any:
        """Return a connection."""
        find_checked_engine(self._engine_key)
        url = self._url.set(drivername="mysql+asyncmy")
        dialect: Any = url.get_dialect()
        options = dialect(dbapi=dialect.import_dbapi()).create_connect_args(url)[1]
        options["init_command"] = (
            # Releases the locks of a frozen process.
            f"SET SESSION wait_timeout = {self._idle_timeout:.0f}"
            # MariaDB turns IN with 1,000 values into a subquery. It may then scan the table, and
            # wait for other transactions' new rows. MySQL ignores this comment.
            " /*M!100318 , SESSION in_predicate_conversion_threshold = 0 */"
        )
        async with asyncio.timeout(CONNECT_TIMEOUT):
            if self._mode not in (None, "prefer"):
                return await self._open(options, encrypt=self._mode != "disable")
            if _has_tls_in_option_file(options):  # asyncmy applies it, unless it gets our context
                return await self._open(options, encrypt=False)
            return await self._open_preferring_tls(options)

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
        find_checked_engine(self._engine_key)
        options: dict[str, Any] = {"connect_timeout": CONNECT_TIMEOUT}
        if driver == "pymysql":
            options["read_timeout"] = CONNECT_TIMEOUT  # for the login; removed after it
            if self._mode == "disable":
                options["ssl_disabled"] = True
            elif self._mode not in (None, "prefer"):  # it prefers TLS by itself
                options["ssl"] = self._create_context()
        elif self._mode is not None:
            modes = {"disable": "DISABLED", "prefer": "PREFERRED", "require": "REQUIRED"}
            modes |= {"verify-ca": "VERIFY_CA", "verify-full": "VERIFY_IDENTITY"}
            files = "sslca", "sslcapath", "sslcert", "sslkey", "sslcipher"
            options["ssl_mode"] = modes[self._mode]
            if given := {name[3:]: self._tls[name] for name in files if name in self._tls}:
                options["ssl"] = given
        return self._url.set(drivername=f"mysql+{driver}"), options

    async def _open_preferring_tls(self, options: dict[str, Any]) -> Any:
        """Correct asyncmy's choice, which it makes before it has read the server's greeting.

        Only the greeting decides. A failed handshake or login never leads to plaintext.
        """
        encrypt = self._expects_tls
        try:
            connection = await self._open(options, encrypt=encrypt)
        except Exception:
            if self._expects_tls == encrypt:
                raise
        else:
            if self._expects_tls == encrypt:
                return connection
            connection.close()  # the server has gained TLS
        return await self._open(options, encrypt=not encrypt)

    async def _open(self, options: dict[str, Any], *, encrypt: bool) -> Any:
        context = self._create_context() if encrypt else None
        connection = importlib.import_module("asyncmy").Connection(**options, ssl=context)
        try:
            await connection.connect()
        except BaseException:
            connection.close()
            raise
        finally:
            # A server that has sent no greeting may be restarting with TLS.
            capabilities = getattr(connection, "server_capabilities", 0) or _MYSQL_OFFERS_TLS
            self._expects_tls = bool(capabilities & _MYSQL_OFFERS_TLS)
        return connection

    def _create_context(self) -> ssl.SSLContext:
        tls = self._tls
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.sslobject_class = _PromptlyClosingTls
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


async def _connect_asyncpg(**options: Any) -> Any:
    """Delay a cancellation briefly. asyncpg leaks an exception if it comes as the socket opens."""
    connecting = asyncio.create_task(importlib.import_module("asyncpg").connect(**options))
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


def _has_tls_in_option_file(options: Mapping[str, Any]) -> bool:
    """Return whether the ``my.cnf`` that asyncmy's arguments name has TLS settings."""
    path = options.get("read_default_file")
    group = options.get("read_default_group")
    if not (path or group):
        return False
    parser = importlib.import_module("asyncmy.optionfile").Parser()
    parser.read(Path(path or "/etc/my.cnf").expanduser())
    return any(parser.has_option(group or "client", name) for name in _MYSQL_TLS_FILE_OPTIONS)
