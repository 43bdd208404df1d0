"""Inputs and results of `Publisher`."""

from __future__ import annotations

from collections.abc import Mapping  # noqa: TC003 - msgspec reads it
from typing import Any

import msgspec


class PublishItem(msgspec.Struct, frozen=True):
    """One event for `Publisher.publish_many`; the arguments are those of `Publisher.publish`."""

    channel: str
    type: str
    data: Any = None
    idempotency_key: str | None = None
    version: int | None = None
    tags: Mapping[str, str] | None = None
    meta: Mapping[str, Any] | None = None


class Published(msgspec.Struct, frozen=True):
    """The result of an accepted publish.

    Attributes:
        channel: the channel's name.
        id: the event's position; the original's for a duplicate, or the channel's head if
            suppressed.
        epoch: identifies the history; it changes when the history is reset.
        duplicate: the idempotency key was already used, possibly by an earlier attempt of this
            call.
        suppressed: nothing was published because the version did not exceed the channel's.
    """

    channel: str
    id: str
    epoch: str
    duplicate: bool = False
    suppressed: bool = False
