"""Create a broker from its URL."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast
from urllib.parse import parse_qsl, unquote, urlsplit

from tidegate.errors import ConfigError
from tidegate.gateway.brokers.memory import MemoryBroker

if TYPE_CHECKING:
    from tidegate.gateway.brokers.base import Broker


_FORMS = "memory:, sqlite:///PATH, postgresql://HOST/NAME, redis://HOST:PORT or nats://HOST:PORT"


def broker_from_url(url: str) -> Broker:
    """Create the broker for a URL, without starting it.

    - ``memory:``
    - ``sqlite:///PATH``, or ``sqlite:////PATH`` for an absolute path, optionally with
      ``?synchronous=normal``, and ``shared=true`` for several processes on one host
    - ``postgresql://USER:PASSWORD@HOST/NAME``, with any SQLAlchemy driver name or none
    - ``redis://HOST:PORT`` and the other forms of `tidegate.backends.redis.client.RedisUrl.parse`
    - ``nats://HOST:PORT`` and the other forms of `tidegate.backends.nats.connection.NatsUrl.parse`

    Raises:
        ConfigError: the URL is invalid. The message never contains a password.
        MissingExtra: the broker's client library is not installed.
    """
    scheme, colon, rest = url.partition(":")
    scheme = scheme.lower()
    if scheme == "memory" and colon:
        if rest.strip("/"):
            raise ConfigError("the broker URL memory: takes nothing after the colon")
        return MemoryBroker()
    if scheme == "sqlite" and colon:
        return _sqlite(url)
    if scheme.partition("+")[0] in {"redis", "rediss", "valkey", "valkeys", "unix"}:
        from tidegate.gateway.brokers.redis import RedisBroker  # noqa: PLC0415 - optional extra

        return RedisBroker(url)
    if scheme.partition("+")[0] in {"postgres", "postgresql", "postgis"}:
        from tidegate.gateway.brokers.postgres import PostgresBroker  # noqa: PLC0415 - extra

        return PostgresBroker(url)
    if scheme in {"nats", "tls"}:
        from tidegate.gateway.brokers.nats import NatsBroker  # noqa: PLC0415 - optional extra

        return NatsBroker(url)
    raise ConfigError(f"the broker URL must be {_FORMS}")


def _sqlite(url: str) -> Broker:
    try:
        parts = urlsplit(url)
        options = parse_qsl(
            parts.query, keep_blank_values=True, strict_parsing=bool(parts.query), errors="strict"
        )
    except ValueError as error:
        raise ConfigError(f"the broker's URL cannot be read: {error}") from error
    path = unquote(parts.path.removeprefix("/"))
    if parts.netloc or not path or not url[len("sqlite:") :].startswith("///"):
        raise ConfigError(
            "a SQLite broker URL must be sqlite:///PATH, with a fourth / for an absolute path"
        )
    if "\0" in path or path.endswith("/"):
        raise ConfigError(f"{path[:80]!a} is not a file path")
    if parts.fragment:
        raise ConfigError("write a # in a SQLite broker's path as %23")
    settings = {"synchronous": "full", "shared": "false"}
    for name, value in options:
        if name not in settings:
            raise ConfigError(
                f"a SQLite broker has no option {name[:80]!a}, only synchronous and shared"
            )
        settings[name] = value
    if (shared := settings["shared"]) not in {"true", "false"}:
        raise ConfigError(f"shared is true or false, not {shared[:80]!a}")
    # Lazy, so that the memory broker works on a Python built without SQLite.
    from tidegate.gateway.brokers.sqlite import SharedSqliteBroker, SqliteBroker  # noqa: PLC0415

    broker_type = SharedSqliteBroker if shared == "true" else SqliteBroker
    return broker_type(path, synchronous=cast("Any", settings["synchronous"]))
