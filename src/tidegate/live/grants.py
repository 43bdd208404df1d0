"""Interprets what a channels function returns."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec

from tidegate.gateway.access.grant import EVERYTHING, Grant


def to_grant(chosen: object) -> Grant:
    """Convert a name, names or a `Grant` to a grant whose ``subscribe`` lists plain names.

    This consumes an iterable, which may query the database.

    Raises:
        TypeError: ``chosen`` has another type.
        ValueError: a grant has a wildcard, or ``{sub}`` and no user or one with a colon.
    """
    if isinstance(chosen, Grant):
        names = tuple(_fill_user(name, chosen.user) for name in chosen.subscribe)
        return msgspec.structs.replace(chosen, subscribe=names)
    if not isinstance(chosen, Iterable):
        raise TypeError(
            f"The function of live.channels returned {chosen!r:.80}. Return a list of channel "
            "names, Grant(user=..., subscribe=[...]), or None to deny access."
        )
    return Grant(subscribe=(chosen,) if isinstance(chosen, str) else tuple(chosen))


def _fill_user(name: Any, user: str | None) -> Any:
    if not isinstance(name, str):
        return name  # `encode_channel` reports it
    if name == EVERYTHING or "*" in name.split(":"):
        raise ValueError(
            f"The function of live.channels granted the pattern {name!r:.80}, which cannot be "
            "subscribed to. List each channel's name."
        )
    if user is None and "{sub}" in name:
        raise ValueError(f"The channel {name!r:.80} needs a user. Pass user= to Grant.")
    if "{sub}" in name and ":" in (user or ""):
        # The user "bob:billing" would read Bob's channel "user:bob:billing".
        raise ValueError(
            f"The user id {user!r:.80} contains a colon, so {name!r:.80} could name another "
            "user's channel. Build the name with tidegate.channel_name instead of {sub}."
        )
    return name.replace("{sub}", user or "")
