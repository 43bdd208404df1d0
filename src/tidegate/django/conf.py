"""The optional ``TIDEGATE`` setting."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from django import conf
from django.core.exceptions import ImproperlyConfigured


class Settings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="upper"):
    """The keys of ``TIDEGATE``, which docs/reference/live.md describes."""

    broker: str | None = None
    databases: Annotated[list[str], msgspec.Meta(min_length=1)] | None = None
    hide_sql: bool = False  # `tidegate.capture.django.query_log` reads this key
    max_age: Annotated[float, msgspec.Meta(gt=0)] = 300.0
    options: dict[str, Any] = {}
    renew_sessions: bool = False
    replica_lag: Annotated[float, msgspec.Meta(ge=0, le=3600)] | None = None
    runs: dict[str, Any] = {}
    unwatched: list[str] = []
    user_id: Any = None


def read_settings() -> Settings:
    """Return the setting, or raise `ImproperlyConfigured`."""
    try:
        return msgspec.convert(getattr(conf.settings, "TIDEGATE", {}), Settings)
    except msgspec.ValidationError as error:
        raise ImproperlyConfigured(
            f"The TIDEGATE setting is invalid: {error}. "
            f"Use a dict with any of {', '.join(Settings.__struct_encode_fields__)}."
        ) from None
