"""``listen_url``: a second way to a database, which passes notifications if its own URL does not.

Many proxies report a process id of their own, whether or not they keep a client's server session.
Only a test notification tells them apart. A pooler in transaction mode leaves that test's
``LISTEN`` on a session that the application uses, so only a ``listen_url`` is tested.
"""

from __future__ import annotations

import asyncio
import secrets
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import sqlalchemy as sa

from tidegate._internal.tasks import wait_for_event
from tidegate.backends.sql.database import DIALECTS, TIMEOUT
from tidegate.backends.sql.drivers import LISTEN_OPTION, parse_url
from tidegate.errors import InvalidConfig

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from tidegate.backends.postgres.session import Session

    Fetch = Callable[[str, Sequence[object]], Awaitable[Any]]


_ARRIVAL_TIMEOUT: Final = 5.0
_MAX_UNLISTENS: Final = 50
_SCOPE: Final = "current_user::text, current_schemas(false)::text"
_IS_LISTENING: Final = "SELECT $1::text IN (SELECT pg_listening_channels())"


class ProbeResult(NamedTuple):
    """What a test notification has shown about a connection.

    Attributes:
        is_notified: the notification arrived, so the connection also leads to the same database.
        keeps_session: the connection still had the server session on which it had listened.
        has_same_scope: it has the pool's user and search path, so it can run the pool's statements.
    """

    is_notified: bool
    keeps_session: bool
    has_same_scope: bool


def read_listen_url(url: sa.URL) -> str | None:
    """Return a URL's option ``listen_url``, or raise `InvalidConfig`."""
    *_, listen_url = url.normalized_query.get(LISTEN_OPTION, [""])
    if not listen_url:
        return None
    _parse_listen_url(listen_url)
    return listen_url


def add_listen_url(url: str, listen_url: str) -> str:
    """Return an application's database URL with the option ``listen_url``.

    ``url`` includes the settings that the application keeps outside its URL, such as
    ``connect_args``. All of them apply if ``listen_url`` has the same address. Otherwise only those
    for TLS do, so that the new connection is as secure as the others.

    Raises:
        InvalidConfig: either URL is not one of PostgreSQL.
    """
    database = parse_url(url).difference_update_query([LISTEN_OPTION])
    if not _is_postgres(database):
        raise InvalidConfig("listen_url applies to PostgreSQL only. Remove it, or set it to None.")
    listening = _parse_listen_url(listen_url)
    if _read_address(listening) == _read_address(database):
        listening = database.set(query={**database.query, **listening.query})
    elif not _read_tls_options(listening) and database.query.get("sslmode") != "disable":
        listening = listening.set(query={**listening.query, **_read_tls_options(database)})
    option = {LISTEN_OPTION: listening.render_as_string(hide_password=False)}
    return database.set(query={**database.query, **option}).render_as_string(hide_password=False)


async def probe_notifications(session: Session, fetch_on_pool: Fetch) -> ProbeResult:
    """Send a notification from the pool, and wait for it on ``session``."""
    channel = f"tidegate_probe_{secrets.token_hex(8)}"
    arrived = asyncio.Event()

    def on_notify(*_: object) -> None:
        arrived.set()

    async with asyncio.timeout(TIMEOUT):
        ((*scope,),) = await session.fetch(f"SELECT {_SCOPE}", ())
        with session.watch:
            await session.driver.add_listener(channel, on_notify)
        notify = f"SELECT pg_notify($1, ''), {_SCOPE}"
        ((_, *pool_scope),) = await fetch_on_pool(notify, [channel])
    # The session must stay idle, because any pooler passes notifications during a statement.
    await wait_for_event(arrived, _ARRIVAL_TIMEOUT)
    is_notified = arrived.is_set()

    async with asyncio.timeout(TIMEOUT):
        with session.watch:
            keeps_session = await session.driver.fetchval(_IS_LISTENING, channel)
            if is_notified:
                await session.driver.remove_listener(channel, on_notify)
            else:
                await _unlisten_behind_pooler(session.driver, channel)
    return ProbeResult(is_notified, keeps_session, has_same_scope=scope == pool_scope)


async def _unlisten_behind_pooler(driver: Any, channel: str) -> None:
    """Each transaction may get another session, so repeat until one gets the session that listens.

    If none does, that session keeps a channel on which nothing is ever sent again.
    """
    for _ in range(_MAX_UNLISTENS):
        await driver.execute("BEGIN")
        was_listening = await driver.fetchval(_IS_LISTENING, channel)
        await driver.execute(f"UNLISTEN {channel}; COMMIT")
        if was_listening:
            return


def _parse_listen_url(listen_url: str) -> sa.URL:
    """Return the parsed URL, or raise `InvalidConfig` without showing its password."""
    with suppress(sa.exc.ArgumentError, AttributeError, ValueError):
        parsed = parse_url(listen_url)
        if _is_postgres(parsed) and "@" not in (parsed.host or ""):
            return parsed
    raise InvalidConfig(
        "listen_url is not a PostgreSQL URL. Use postgresql://USER:PASSWORD@HOST/NAME, and write "
        "an '@' in the password as %40."
    )


def _is_postgres(url: sa.URL) -> bool:
    return DIALECTS.get(url.get_backend_name()) == "postgresql"


def _read_address(url: sa.URL) -> tuple[object, ...]:
    in_query = [url.query.get(name) for name in ("host", "port")]
    return url.username, url.host, url.port, url.database, *in_query


def _read_tls_options(url: sa.URL) -> dict[str, Any]:
    return {name: value for name, value in url.query.items() if name.startswith("ssl")}
