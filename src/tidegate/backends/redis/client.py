"""Redis URLs, wire formats and the startup check, for standalone Redis, Sentinel and Cluster."""

from __future__ import annotations

import asyncio
import logging
import re
from contextlib import closing, suppress
from dataclasses import dataclass, field
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, Self
from urllib.parse import parse_qsl, unquote, urlsplit

from tidegate._internal.extras import needs_extra
from tidegate.errors import BrokerUnavailable, ConfigError

with needs_extra("redis", "redis"):
    import_module("redis")  # `-X lazy_imports=all` defers import statements
    from redis import exceptions
    from redis.asyncio import Redis, SSLConnection
    from redis.asyncio.retry import Retry
    from redis.backoff import NoBackoff
with needs_extra("redis", "hiredis"):
    import_module("hiredis")
    from hiredis import pack_command

if TYPE_CHECKING:
    from ssl import SSLContext


Address = tuple[str, int]
"""A host and port, or a Unix socket path and 0."""

REDIS_ERRORS: Final = (exceptions.RedisError, exceptions.RedisClusterException, OSError)
"""Everything a failed command can raise. `OSError` includes `TimeoutError`."""

CLOSED_BEFORE_TLS: Final = (
    "the server closed the connection before the TLS handshake. "
    "Check whether Redis has reached maxclients"
)

_CERTIFICATE_ADVICE: Final = (
    "Use the host name in the server's certificate. If that is self-signed or from a private CA, "
    "add the URL option ssl_ca_certs=FILE, or ssl_cert_reqs=none to skip the verification."
)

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
_ERROR_TYPES: Final[dict[str, type[Exception]]] = {
    "ASK": exceptions.AskError,
    "CLUSTERDOWN": exceptions.ClusterDownError,
    "LOADING": exceptions.BusyLoadingError,
    "MASTERDOWN": exceptions.MasterDownError,
    "MOVED": exceptions.MovedError,
    "NOAUTH": exceptions.AuthenticationError,
    "NOPERM": exceptions.NoPermissionError,
    "NOSCRIPT": exceptions.NoScriptError,
    "OOM": exceptions.OutOfMemoryError,
    "READONLY": exceptions.ReadOnlyError,
    "TRYAGAIN": exceptions.TryAgainError,
}
_MIN_VERSION: Final = 7
_CLIENT_LIMIT: Final = "max number of clients"  # Cluster words the rest of this reply differently
_REFUSAL_WAIT: Final = 0.5
# A script's error ends with its line and, except in Valkey, its digest. "script: " alone does not
# mark that end, because a reason can start with "ACL failure in script: ".
_ERROR_TRAILER: Final = re.compile(r" script: (?:\w+, )?on @|, with args beginning")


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
        parts = _split_url(url)
        options = parts.options
        topology = _SCHEMES[parts.scheme]
        location = _parse_location(parts, topology)
        username, _, password = map(unquote, parts.userinfo.partition(":"))
        return cls(
            scheme=parts.scheme,
            topology=topology,
            addresses=location.addresses,
            service=location.service,
            db=_parse_db(location.db, options, topology),
            prefix=options.get("prefix", "tidegate:"),
            tls=_parse_tls(options) if parts.scheme.startswith("rediss") else {},
            credentials={
                "username": username or options.get("username") or None,
                "password": password or options.get("password") or None,
            },
            sentinel_credentials={
                "username": options.get("sentinel_username"),
                "password": options.get("sentinel_password"),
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


class _UrlParts(NamedTuple):
    """The parts of a URL. Only the options are decoded."""

    scheme: str  # a key of `_SCHEMES`
    userinfo: str
    hosts: str
    path: str  # without its first slash
    options: dict[str, str]


class _Location(NamedTuple):
    """What a URL's hosts and path mean for its topology."""

    addresses: tuple[Address, ...]
    service: str = ""
    db: str = ""  # empty unless the path names it


def _invalid(fix: str) -> ConfigError:
    return ConfigError(f"invalid Redis URL: {fix}")


def _split_url(url: str) -> _UrlParts:
    """Split a URL, and check its scheme and the names of its options."""
    scheme, _, rest = url.strip().partition("://")
    scheme = scheme.lower().replace("valkey", "redis").replace("+socket", "+unix")
    if scheme not in _SCHEMES:
        accepted = ", ".join(f"{name}://" for name in _SCHEMES)
        raise _invalid(f"it must start with one of {accepted}")
    rest, _, query = rest.partition("?")
    authority, _, path = rest.partition("/")
    if "#" in url or "@" in path + query:
        raise _invalid("percent-encode / ? # and @ in passwords as %2F %3F %23 and %40")
    userinfo, _, hosts = authority.rpartition("@")
    options = dict(parse_qsl(query.replace("+", "%2B"), keep_blank_values=True))
    if not scheme.endswith("unix"):
        wants_tls = _parse_boolean("ssl", options.pop("ssl", "false"))
        if wants_tls:
            scheme = re.sub(r"^redis\b", "rediss", scheme)
    _check_options(options, scheme)
    return _UrlParts(scheme, userinfo, hosts, path, options)


def _parse_location(parts: _UrlParts, topology: _Topology) -> _Location:
    if parts.scheme.endswith("unix"):
        if parts.hosts or not parts.path:
            raise _invalid("a Unix socket needs an absolute path, as in redis+unix:///PATH")
        address = "/" + unquote(parts.path), 0
        return _Location((address,))

    default_port = 26379 if topology == "sentinel" else 6379
    addresses = tuple(_parse_address(host, default_port) for host in parts.hosts.split(","))
    if topology == "sentinel":
        service, _, db = parts.path.partition("/")
        if not service:
            raise _invalid("add the service name, as in redis+sentinel://HOST:PORT/SERVICE")
        return _Location(addresses, unquote(service), db)
    if topology == "standalone" and len(addresses) > 1:
        raise _invalid("several hosts need redis+sentinel:// or redis+cluster://")
    return _Location(addresses, db=parts.path)


def _parse_db(in_path: str, options: dict[str, str], topology: _Topology) -> int:
    db = in_path.rstrip("/") or options.get("db", options.get("virtual_host", "0"))
    is_number = re.fullmatch(r"[0-9]{1,9}", db) is not None
    if not is_number or (topology == "cluster" and int(db) != 0):
        raise _invalid("the database must be a number, and 0 in Redis Cluster")
    return int(db)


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


def _create_client(url: RedisUrl, address: Address, timeout: float, **options: Any) -> Redis:
    host, port = address
    options |= {"socket_timeout": timeout, "socket_connect_timeout": timeout, **url.tls}
    options |= {"host": host, "port": port} if port else {"unix_socket_path": host}
    return Redis(protocol=2, retry=Retry(NoBackoff(), 0), **options)


def create_ssl_context(url: RedisUrl) -> SSLContext | None:
    """Return the TLS context that redis-py derives from the URL's options; `None` without TLS."""
    options = {name: value for name, value in url.tls.items() if name != "ssl"}
    return SSLConnection(**options).ssl_context.get() if url.tls else None


def encode_command(command: tuple[Any, ...]) -> bytes:
    """Encode a command as RESP."""
    try:
        data: bytes = pack_command(command)
    except TypeError:  # hiredis takes neither a bytearray nor a subclass of int.
        values = (int(part) if isinstance(part, int) else part for part in command)
        command = tuple(bytes(part) if isinstance(part, bytearray) else part for part in values)
        data = pack_command(command)
    return data


def parse_error(message: str) -> Exception:
    """Convert an error reply to redis-py's exception, whose message omits a known code."""
    code, _, detail = message.partition(" ")
    kind = _ERROR_TYPES.get(code)
    return kind(detail) if kind else exceptions.ResponseError(message.removeprefix("ERR "))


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
    failure: Exception | None = None
    refusal: Exception | None = None  # by a server that is busy or has reached maxclients
    for address in url.addresses:
        server = address
        try:
            if url.topology == "sentinel":
                server = await _ask_sentinel(url, address, connect_timeout)
            client = _create_client(url, server, connect_timeout, db=url.db, **url.credentials)
            async with client:
                info: dict[str, Any] = await client.info()
        except exceptions.AuthenticationError:
            raise ConfigError(
                f"Redis at {url} rejected the credentials. "
                f"Check the user and password in the URL ({url.scheme}://USER:PASSWORD@HOST)."
            ) from None
        except exceptions.ResponseError as error:
            is_in_script = str(error).startswith("BUSY ")  # another client's script is running
            if not is_in_script and _CLIENT_LIMIT not in str(error):
                raise ConfigError(
                    f"Redis at {url} refused the startup check ({describe_failure(url, error)}). "
                    "Check the URL and the user's ACL."
                ) from None
            refusal = error
        except REDIS_ERRORS as error:
            failure = error
            refusal = refusal or await _find_refusal(url, server, error)
        else:
            _check_info(url, info)
            return info
    if refusal is not None:
        reason = describe_failure(url, refusal)
        raise BrokerUnavailable(f"cannot connect to Redis at {url}: {reason}.")
    reason = describe_failure(url, failure)
    advice = "Check the address, and use rediss:// if and only if the server uses TLS."
    if "CERTIFICATE_VERIFY_FAILED" in reason:  # redis-py passes on only the text of an SSL error
        advice = _CERTIFICATE_ADVICE
    raise BrokerUnavailable(f"cannot connect to Redis at {url} ({reason}). {advice}")


async def _find_refusal(url: RedisUrl, address: Address, error: Exception) -> Exception | None:
    """Return the server's refusal, if a connection has failed because of ``maxclients``.

    Redis sends the refusal unasked and closes. redis-py writes first, and often reports only that
    its write failed. So this connects again, and only reads.
    """
    if _CLIENT_LIMIT in str(error):
        return error
    if isinstance(error, TimeoutError | exceptions.TimeoutError):
        return None
    host, port = address
    with suppress(OSError):
        async with asyncio.timeout(_REFUSAL_WAIT):
            if port:
                reader, writer = await asyncio.open_connection(host, port)
            else:
                reader, writer = await asyncio.open_unix_connection(host)
            with closing(writer):
                reply = (await reader.read(100)).decode(errors="replace")
        if reply.startswith(f"-ERR {_CLIENT_LIMIT}"):
            return parse_error(reply[1:].strip())
        if url.tls and not reply:
            return ConnectionError(CLOSED_BEFORE_TLS)
    return None


async def _ask_sentinel(url: RedisUrl, address: Address, seconds: float) -> Address:
    try:
        async with _create_client(url, address, seconds, **url.sentinel_credentials) as sentinel:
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
    text = _ERROR_TRAILER.split(str(error))[0].rstrip(".")
    code = "".join(f"{code} " for code, kind in _ERROR_TYPES.items() if kind is type(error))
    text = code + (text or type(error).__name__)
    for credentials in (url.credentials, url.sentinel_credentials):
        if password := credentials["password"]:
            text = text.replace(password, "***")
    if text.startswith(_CLIENT_LIMIT):
        text += ". Raise maxclients, or run fewer processes"
    return text
