"""Redis URLs, clients and the startup check, for standalone Redis, Sentinel and Cluster."""

from __future__ import annotations

import logging
import re
from dataclasses import dataclass, field
from inspect import signature
from typing import Any, Final, Literal, Self, cast
from urllib.parse import parse_qsl, unquote, urlsplit

from tidegate.errors import BrokerUnavailable, ConfigError, MissingExtra

try:
    from redis import exceptions
    from redis.asyncio import Connection, Redis, SSLConnection, UnixDomainSocketConnection
    from redis.asyncio.cluster import ClusterNode, RedisCluster
    from redis.asyncio.retry import Retry
    from redis.asyncio.sentinel import Sentinel, SentinelConnectionPool
    from redis.backoff import NoBackoff
except ImportError as error:
    raise MissingExtra("redis", "redis") from error


Address = tuple[str, int]
"""A host and port, or a Unix socket path and 0."""

REDIS_ERRORS: Final = (exceptions.RedisError, exceptions.RedisClusterException, OSError)
"""Everything a failed command can raise. `OSError` includes `TimeoutError`."""

_log = logging.getLogger("tidegate.redis")

_Topology = Literal["standalone", "sentinel", "cluster"]
_SCHEMES: Final[dict[str, _Topology]] = {
    "redis": "standalone",
    "rediss": "standalone",
    "redis+unix": "standalone",
    "unix": "standalone",
    "redis+sentinel": "sentinel",
    "rediss+sentinel": "sentinel",
    "redis+cluster": "cluster",
    "rediss+cluster": "cluster",
}
_TLS_OPTIONS: Final = (
    "ssl_ca_certs",
    "ssl_ca_data",
    "ssl_ciphers",
    "ssl_min_version",
    "ssl_certfile",
    "ssl_keyfile",
    "ssl_cert_reqs",
    "ssl_check_hostname",
)
# Options of other libraries that share the URL. Tidegate's connection policy replaces them.
_IGNORED_OPTIONS: Final = frozenset(
    (
        *("client_name", "decode_responses", "encoding", "encoding_errors", "lib_name"),
        *("health_check_interval", "max_connections", "protocol", "retry_on_error", "timeout"),
        *("retry_on_timeout", "socket_connect_timeout", "socket_keepalive", "socket_read_size"),
        *("socket_timeout", "lib_version", "client_class", "family", "conn_timeout"),
        *("dial_timeout", "read_timeout", "write_timeout", "max_retries", "pool_size"),
    )
)
_BOOLEANS: Final = {"true": True, "yes": True, "1": True, "false": False, "no": False, "0": False}
_ERROR_CODES: Final[dict[type, str]] = {  # redis-py removes them from the message
    exceptions.BusyLoadingError: "LOADING ",
    exceptions.ClusterDownError: "CLUSTERDOWN ",
    exceptions.NoPermissionError: "NOPERM ",
    exceptions.OutOfMemoryError: "OOM ",
    exceptions.ReadOnlyError: "READONLY ",
}
# Skips CLIENT SETINFO, which some proxies reject. redis-py renamed these arguments.
_NO_CLIENT_INFO: Final = (
    {"driver_info": None}
    if "driver_info" in signature(Redis.__init__).parameters
    else {"lib_name": None, "lib_version": None}
)
_MIN_VERSION: Final = 7
_MAX_CONNECTIONS: Final = 1000


@dataclass(frozen=True, kw_only=True)
class RedisUrl:
    """A parsed Redis URL. `str` and `repr` omit the credentials.

    Attributes:
        addresses: the server, the Sentinels, or the Cluster nodes used for discovery.
        service: the name under which Sentinel monitors the primary.
        prefix: starts every key and pub/sub channel; ``?prefix=`` in the URL.
        tls: redis-py's ``ssl*`` arguments; empty without TLS.
        wait_replicas: how many replicas must have an event before it is acknowledged.
        ignored: the options that have no effect.
    """

    scheme: str
    topology: _Topology
    addresses: tuple[Address, ...]
    service: str
    db: int
    prefix: str
    tls: dict[str, Any]
    credentials: dict[str, str | None] = field(repr=False)
    sentinel_credentials: dict[str, str | None] = field(repr=False)
    wait_replicas: int = 0
    ignored: tuple[str, ...] = ()

    @classmethod
    def parse(cls, url: str) -> Self:
        """Parse one of these forms; ``rediss`` instead of ``redis`` enables TLS.

        ``valkey`` is another name for ``redis``, and ``+socket`` for ``+unix``.

        - ``redis://[[USER]:PASSWORD@]HOST[:PORT][/DB]``
        - ``redis+unix://[[USER]:PASSWORD@]/PATH[?db=DB]``
        - ``redis+sentinel://[[USER]:PASSWORD@]HOST[:PORT],.../SERVICE[/DB]``
        - ``redis+cluster://[[USER]:PASSWORD@]HOST[:PORT],...``

        Raises:
            ConfigError: the URL is invalid. The message quotes no part of it, because an
                unescaped password can end up in any part.
        """
        scheme, _, rest = url.strip().partition("://")
        scheme = scheme.lower().replace("valkey", "redis").replace("+socket", "+unix")
        if scheme not in _SCHEMES:
            raise _invalid(f"it must start with one of {', '.join(f'{s}://' for s in _SCHEMES)}")
        topology = _SCHEMES[scheme]
        rest, _, query = rest.partition("?")
        authority, _, path = rest.partition("/")
        if "#" in url or "@" in path + query:
            raise _invalid("percent-encode / ? # and @ in passwords as %2F %3F %23 and %40")
        userinfo, _, hosts = authority.rpartition("@")
        username, _, password = map(unquote, userinfo.partition(":"))
        options = dict(parse_qsl(query.replace("+", "%2B"), keep_blank_values=True))
        if not scheme.endswith("unix") and _parse_boolean("ssl", options.pop("ssl", "false")):
            scheme = re.sub(r"^redis\b", "rediss", scheme)
        _check_options(options, scheme)
        username = username or options.get("username", "")
        password = password or options.get("password", "")
        service = ""
        if scheme.endswith("unix"):
            if hosts or not path:
                raise _invalid("a Unix socket needs an absolute path, as in redis+unix:///PATH")
            addresses, path = [("/" + unquote(path), 0)], ""
        else:
            port = 26379 if topology == "sentinel" else 6379
            addresses = [_parse_address(host, port) for host in hosts.split(",")]
        if topology == "standalone" and len(addresses) > 1:
            raise _invalid("several hosts need redis+sentinel:// or redis+cluster://")
        if topology == "sentinel":
            service, _, path = path.partition("/")
            if not service:
                raise _invalid("add the service name, as in redis+sentinel://HOST:PORT/SERVICE")
        db = path.rstrip("/") or options.get("db", options.get("virtual_host", "0"))
        if not re.fullmatch(r"[0-9]{1,9}", db) or (topology == "cluster" and int(db)):
            raise _invalid("the database must be a number, and 0 in Redis Cluster")
        return cls(
            scheme=scheme,
            topology=topology,
            addresses=tuple(addresses),
            service=unquote(service),
            db=int(db),
            prefix=options.get("prefix", "tidegate:"),
            tls=_parse_tls(options) if scheme.startswith("rediss") else {},
            credentials={"username": username or None, "password": password or None},
            sentinel_credentials={
                name: options.get(f"sentinel_{name}") for name in ("username", "password")
            },
            wait_replicas=int(options.get("wait_replicas", 0)),
            ignored=tuple(sorted(_IGNORED_OPTIONS.intersection(options))),
        )

    def __str__(self) -> str:
        hosts = ",".join(
            (f"[{host}]:{port}" if ":" in host else f"{host}:{port}") if port else host
            for host, port in self.addresses
        )
        return f"{self.scheme}://{hosts}/{self.service}".removesuffix("/")


def _invalid(fix: str) -> ConfigError:
    return ConfigError(f"invalid Redis URL: {fix}")


def _parse_address(text: str, default_port: int) -> Address:
    try:
        parts = urlsplit(f"//{text}")
        if parts.hostname and parts.hostname.encode("idna") and parts.port != 0:
            return parts.hostname, parts.port or default_port
    except ValueError:
        pass
    raise _invalid("each server must be HOST or HOST:PORT, with a port from 1 to 65535")


def _check_options(options: dict[str, str], scheme: str) -> None:
    allowed = ["prefix", "db", "wait_replicas", "username", "password"]
    if scheme.endswith("unix"):
        allowed += ["virtual_host"]
    if scheme.startswith("rediss"):
        allowed += _TLS_OPTIONS
    if scheme.endswith("sentinel"):
        allowed += ["sentinel_username", "sentinel_password"]
    if options.keys() - allowed - _IGNORED_OPTIONS:
        raise _invalid(f"unknown option; {scheme}:// accepts {', '.join(allowed)}")
    if not re.fullmatch(r"[\w:./-]*", options.get("prefix", ""), re.ASCII):
        raise _invalid("prefix may contain only letters, digits and _ : . / -")
    if not re.fullmatch(r"[0-9]{1,3}", options.get("wait_replicas", "0")):
        raise _invalid("wait_replicas must be a number of replicas, such as 1")


def _parse_boolean(name: str, value: str) -> bool:
    if value.lower() not in _BOOLEANS:
        raise _invalid(f"{name} is true or false")
    return _BOOLEANS[value.lower()]


def _parse_tls(options: dict[str, str]) -> dict[str, Any]:
    verify = options.get("ssl_cert_reqs", "required").lower().removeprefix("cert_")
    if verify not in {"required", "optional", "none"}:  # for a client, optional means required
        raise _invalid("ssl_cert_reqs is required or none")
    check_hostname = _parse_boolean("ssl_check_hostname", options.get("ssl_check_hostname", "true"))
    given: dict[str, Any] = {name: options[name] for name in _TLS_OPTIONS if name in options}
    if "ssl_min_version" in given:
        if given["ssl_min_version"] not in {"771", "772"}:
            raise _invalid("ssl_min_version is 771 for TLS 1.2 or 772 for TLS 1.3")
        given["ssl_min_version"] = int(given["ssl_min_version"])
    return {
        **given,
        "ssl": True,
        "ssl_cert_reqs": "none" if verify == "none" else "required",
        "ssl_check_hostname": check_hostname and verify != "none",
    }


class _SentinelClient(Redis):
    """A client that also closes its connections to the Sentinels."""

    async def aclose(self, close_connection_pool: bool | None = None) -> None:
        await super().aclose(close_connection_pool)
        pool = cast("SentinelConnectionPool", self.connection_pool)
        for sentinel in pool.sentinel_manager.sentinels:
            await sentinel.aclose()


def _client_options(url: RedisUrl, timeout: float) -> dict[str, Any]:
    return {
        **url.credentials,
        **url.tls,
        "protocol": 2,
        "retry": Retry(NoBackoff(), 0),
        "socket_timeout": timeout,
        "socket_connect_timeout": timeout,
        "max_connections": _MAX_CONNECTIONS,
    }


def _direct_client(address: Address, options: dict[str, Any]) -> Redis:
    host, port = address
    return Redis(host=host, port=port, unix_socket_path=None if port else host, **options)


def create_client(url: RedisUrl, *, timeout: float = 5.0) -> Redis:
    """Create a redis-py client for scripts and tools. Close it with ``await client.aclose()``.

    The client uses RESP2, returns bytes, and follows failovers and Cluster redirects. It never
    resends a command after a timeout or a lost connection, since the command may have run.
    For Cluster it is a `RedisCluster`, which has the same command methods.

    Args:
        url: the deployment.
        timeout: seconds allowed for each connect, write and read, blocking commands included.
    """
    options = _client_options(url, timeout)
    if url.topology == "cluster":
        nodes = [ClusterNode(*address) for address in url.addresses]
        cluster = RedisCluster(startup_nodes=nodes, require_full_coverage=False, **options)
        return cast("Redis", cluster)
    options["db"] = url.db
    if url.topology == "sentinel":
        # One frozen Sentinel must leave time to ask the next.
        discovery = _client_options(url, min(timeout, 2.0)) | url.sentinel_credentials
        sentinel = Sentinel(url.addresses, sentinel_kwargs=discovery, **options)
        return cast("Redis", sentinel.master_for(url.service, redis_class=_SentinelClient))
    return _direct_client(url.addresses[0], options)


def create_connection(
    url: RedisUrl, address: Address, *, sentinel: bool = False
) -> Connection | UnixDomainSocketConnection:
    """Create an unconnected RESP2 connection to one server. The caller enforces timeouts."""
    host, port = address
    options: dict[str, Any] = {
        **(url.sentinel_credentials if sentinel else url.credentials),
        **url.tls,
        "db": 0 if sentinel else url.db,
        "protocol": 2,
        **_NO_CLIENT_INFO,
        "socket_timeout": None,
        "socket_connect_timeout": None,
    }
    if not port:
        return UnixDomainSocketConnection(path=host, **options)
    connection_class = SSLConnection if options.pop("ssl", False) else Connection
    return connection_class(host=host, port=port, **options)


def is_permission_error(error: BaseException | None) -> bool:
    """Tell whether the user's ACL denied a command."""
    return isinstance(error, exceptions.NoPermissionError)


async def check_server(url: RedisUrl, *, connect_timeout: float = 5.0) -> dict[str, Any]:
    """Check that the deployment is reachable and supported, and return one server's ``INFO``.

    Raises:
        ConfigError: the credentials, server version or topology are wrong.
        BrokerUnavailable: no listed server responds.
    """
    if url.ignored:
        _log.warning(
            "Ignored the URL options %s for Redis at %s: Tidegate manages its own connections.",
            ", ".join(url.ignored),
            url,
        )
    options = _client_options(url, connect_timeout)
    failure: Exception | None = None
    for address in url.addresses:
        try:
            server = address
            if url.topology == "sentinel":
                server = await _ask_sentinel(url, address, options | url.sentinel_credentials)
            async with _direct_client(server, options | {"db": url.db}) as client:
                info: dict[str, Any] = await client.info()
        except exceptions.AuthenticationError:
            raise ConfigError(
                f"Redis at {url} rejected the credentials. "
                f"Check the user and password in the URL ({url.scheme}://USER:PASSWORD@HOST)."
            ) from None
        except exceptions.ResponseError as error:
            raise ConfigError(
                f"Redis at {url} refused the startup check ({describe_failure(url, error)}). "
                "Check the URL and the user's ACL."
            ) from None
        except REDIS_ERRORS as error:
            failure = error
        else:
            _check_info(url, info)
            return info
    raise BrokerUnavailable(
        f"cannot connect to Redis at {url} ({describe_failure(url, failure)}). "
        "Check the address, and use rediss:// if and only if the server uses TLS."
    )


async def _ask_sentinel(url: RedisUrl, address: Address, options: dict[str, Any]) -> Address:
    try:
        async with _direct_client(address, options) as sentinel:
            services: Any = await sentinel.sentinel_masters()
    except exceptions.AuthenticationError:
        raise ConfigError(
            f"Sentinel at {url} rejected the credentials. "
            "Check the URL options sentinel_username and sentinel_password."
        ) from None
    if url.service not in services:
        raise ConfigError(
            f"Sentinel at {url} does not monitor {url.service!r}. Use one of {sorted(services)}."
        )
    return services[url.service]["ip"], services[url.service]["port"]


def _check_info(url: RedisUrl, info: dict[str, Any]) -> None:
    version = str(info.get("redis_version", _MIN_VERSION))
    if int(version.partition(".")[0]) < _MIN_VERSION:
        raise ConfigError(
            f"Redis at {url} is version {version}. Upgrade to Redis 7.0 or later, or Valkey."
        )
    mode = info.get("redis_mode") or info.get("server_mode")  # Valkey renamed the field.
    if mode and mode != ("cluster" if url.topology == "cluster" else "standalone"):
        scheme = url.scheme.partition("+")[0] + ("" if mode == "standalone" else f"+{mode}")
        raise ConfigError(f"Redis at {url} runs in {mode} mode. Use a {scheme}:// URL.")
    if url.topology == "standalone" and info.get("role") == "slave":
        raise ConfigError(f"Redis at {url} is a replica. Use the primary's address.")


def describe_failure(url: RedisUrl, error: BaseException | None) -> str:
    """Return the server's reason, without passwords and the arguments that it echoes."""
    text = re.split(r" script: |, with args beginning", str(error))[0].rstrip(".")
    text = _ERROR_CODES.get(type(error), "") + (text or type(error).__name__)
    for credentials in (url.credentials, url.sentinel_credentials):
        if password := credentials["password"]:
            text = text.replace(password, "***")
    return text
