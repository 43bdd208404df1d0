"""Defaults and checks of the options of `Live` and the Django app that need no gateway."""

from __future__ import annotations

from typing import Final, Literal

from tidegate.errors import ConfigError

WSGI_SETTINGS: Final = frozenset({"wsgi_push", "wsgi_max_streams", "poll_interval"})

MAX_AGE: Final = 300.0
"""The default seconds until a stream reconnects, and so is authorized again."""

POLL_INTERVAL: Final = 2.0
"""The default seconds between a client's polls."""

MIN_POLL_INTERVAL: Final = 0.1
MAX_POLL_INTERVAL: Final = 3600.0
"""The JavaScript client does not wait for longer."""

MaxStreams = int | Literal["auto"] | None
"""The values of ``wsgi_max_streams``, which `Live` describes."""

DEFAULT_MAX_STREAMS: Final = 25
"""Five workers then stay below the 150 threads of a default Apache."""


def check_wsgi_push(enabled: object) -> bool:
    """Return the option, or raise `ConfigError`. A string such as ``"false"`` would enable it."""
    if isinstance(enabled, bool):
        return enabled
    raise ConfigError(f"wsgi_push is {enabled!r:.80}. Use True or False.")


def check_wsgi_max_streams(limit: object) -> MaxStreams:
    """Return the option, or raise `ConfigError`."""
    if limit is None:
        return None
    if limit == "auto":
        return "auto"
    if isinstance(limit, int) and not isinstance(limit, bool) and limit >= 1:
        return limit
    raise ConfigError(
        f"wsgi_max_streams is {limit!r:.80}. Use an integer of at least 1, or None for no limit."
    )


def check_poll_interval(seconds: object) -> float:
    """Return the option, or raise `ConfigError`."""
    if (
        isinstance(seconds, int | float)
        and not isinstance(seconds, bool)
        and MIN_POLL_INTERVAL <= seconds <= MAX_POLL_INTERVAL
    ):
        return float(seconds)
    raise ConfigError(
        f"poll_interval is {seconds!r:.80}. Use a number of seconds from {MIN_POLL_INTERVAL:g} "
        f"to {MAX_POLL_INTERVAL:g}."
    )
