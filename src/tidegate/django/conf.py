"""The optional ``TIDEGATE`` setting."""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec
from django import conf
from django.core.exceptions import ImproperlyConfigured

from tidegate.live.options import MAX_AGE, MAX_POLL_INTERVAL, MIN_POLL_INTERVAL, POLL_INTERVAL

_PollInterval = Annotated[float, msgspec.Meta(ge=MIN_POLL_INTERVAL, le=MAX_POLL_INTERVAL)]


class Settings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="upper"):
    """The keys of ``TIDEGATE``."""

    broker: str | None = None
    """A broker URL, such as ``redis://localhost``.

    By default it is the database itself on PostgreSQL, and a file on SQLite and MySQL.
    """
    databases: Annotated[list[str], msgspec.Meta(min_length=1)] | None = None
    """The aliases of the databases that store events.

    Leave replicas out. An event is stored in the database of the row that caused it. By default
    these are all that your routers let ``tidegate`` migrate, except test mirrors.
    """
    hide_sql: bool = False  # `tidegate.capture.django.query_log` reads this key
    """Leaves Tidegate's statements out of ``connection.queries`` and ``assertNumQueries``."""
    listen_url: str | None = None
    """A direct or session-mode URL of the first database that stores events, on PostgreSQL.

    Without it, a process behind a pooler or proxy polls. It may be the database's own URL.
    """
    max_age: Annotated[float, msgspec.Meta(gt=0)] = MAX_AGE
    """The seconds (±10%) until a stream reconnects and its login is checked again.

    A live query is also evaluated within this time without an event. A page's signature for its
    channels lasts twice as long.
    """
    options: dict[str, Any] = {}
    """Further options.

    These are ``max_connections`` and ``queries`` as for ``Live``, any argument of ``Gateway``, such
    as ``heartbeat``, and the outbox's settings, such as ``completed_ttl``.
    """
    poll_interval: _PollInterval = POLL_INTERVAL
    """The seconds between a client's polls, from 0.1 to 3,600. A busy process lengthens it."""
    renew_sessions: bool = False
    """Lets refreshes and streams renew the login session, as a wall display needs."""
    replica_lag: Annotated[float, msgspec.Meta(ge=0, le=3600)] | None = None
    """The seconds that a read replica may lag, after which pages refresh again.

    By default it is 5 with a router or several databases, and otherwise 0. Set it if a proxy sends
    reads to a replica, which Django cannot see.
    """
    runs: dict[str, Any] = {}
    """The options of runs, such as ``retention``."""
    unwatched: list[str] = []
    """Model labels or table names that the search for forgotten models leaves out."""
    user_id: Any = None
    """A function, or its dotted path, that returns the user id of a logged-in request's stream.

    By default the id is the user's primary key. Use it to include the tenant.
    """
    wsgi_max_streams: Annotated[int, msgspec.Meta(ge=1)] | Literal["auto"] | None = "auto"
    """The streams that one process pushes to, or ``None`` for no limit. Further clients poll.

    ``"auto"`` means 25, or no limit with presence or a namespace without history.
    """
    wsgi_push: bool = False
    """Streams under gunicorn and uWSGI, where clients otherwise poll."""


def read_settings() -> Settings:
    """Return the setting, or raise `ImproperlyConfigured`."""
    try:
        return msgspec.convert(getattr(conf.settings, "TIDEGATE", {}), Settings)
    except msgspec.ValidationError as error:
        raise ImproperlyConfigured(
            f"The TIDEGATE setting is invalid: {error}. "
            f"Use a dict with any of {', '.join(Settings.__struct_encode_fields__)}."
        ) from None
