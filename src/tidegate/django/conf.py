"""The optional ``TIDEGATE`` setting."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from django import conf
from django.core.exceptions import ImproperlyConfigured

from tidegate.live.options import MAX_AGE, MAX_POLL_INTERVAL, MIN_POLL_INTERVAL, POLL_INTERVAL

_PollInterval = Annotated[float, msgspec.Meta(ge=MIN_POLL_INTERVAL, le=MAX_POLL_INTERVAL)]


class Settings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="upper"):
    """The keys of ``TIDEGATE``, which docs/reference/live.md describes."""

    broker: str | None = None
    databases: Annotated[list[str], msgspec.Meta(min_length=1)] | None = None
    hide_sql: bool = False  # `tidegate.capture.django.query_log` reads this key
    max_age: Annotated[float, msgspec.Meta(gt=0)] = MAX_AGE
    options: dict[str, Any] = {}
    poll_interval: _PollInterval = POLL_INTERVAL
    renew_sessions: bool = False
    replica_lag: Annotated[float, msgspec.Meta(ge=0, le=3600)] | None = None
    runs: dict[str, Any] = {}
    unwatched: list[str] = []
    user_id: Any = None
    wsgi_push: bool = False


def read_settings() -> Settings:
    """Return the setting, or raise `ImproperlyConfigured`."""
    try:
        return msgspec.convert(getattr(conf.settings, "TIDEGATE", {}), Settings)
    except msgspec.ValidationError as error:
        raise ImproperlyConfigured(
            f"The TIDEGATE setting is invalid: {error}. "
            f"Use a dict with any of {', '.join(Settings.__struct_encode_fields__)}."
        ) from None
