"""Channel options and retention, shared by the configuration and the gateway."""

from __future__ import annotations

import math
import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final, Literal

import msgspec

from tidegate.channel.names import DEFAULT_NAMESPACE
from tidegate.channel.options import checked_integer

SNAPSHOT_TTL: Final = 30 * 86_400.0
"""The default of `HistoryPolicy.snapshot_ttl`."""

Recovery = Literal["all", "latest"]
"""Whether a reconnecting client receives all missed events or only the newest."""

SlowPolicy = Literal["evict", "conflate", "drop_oldest"]
"""How to handle a subscriber whose backlog is full."""

SnapshotProvider = Callable[[str], Awaitable[Any] | Any]
"""Computes a channel's full state from its name.

It returns ``None`` for no snapshot, ``(state, position)``, or just the state, which must then
reflect all events published before the call. Wrap a state that is a tuple or ``None`` as
``(state,)``.
"""

_NAME = re.compile(r"[A-Za-z0-9._~@|+=-]{1,200}", re.ASCII)

_MAX_HISTORY: Final = 10_000_000


class HistoryPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """A channel's retention policy. Each publish carries one, and the latest applies.

    Attributes:
        size: events to retain. With 0, events still get linked positions.
        ttl: seconds after the last publish until all events are dropped. The epoch and head remain,
            so a client that missed nothing can still resume.
        idempotency_ttl: seconds to retain an idempotency key.
        snapshot_ttl: minimum seconds that an unused channel is kept if it has a stored snapshot or
            a version. Its epoch and head are kept with them.
    """

    size: int = 1000
    ttl: float = 3600.0
    idempotency_ttl: float = 3600.0
    snapshot_ttl: float = SNAPSHOT_TTL


@dataclass(frozen=True, slots=True, kw_only=True)
class Namespace:
    """Options for the channels whose names start with ``<name>:``.

    Attributes:
        name: the prefix; ``default`` applies to names without ``:``.
        history_size: events to retain; 0 for live only. At most 1 with ``recovery="latest"``.
        history_ttl: seconds after the last publish until the history is dropped.
        idempotency_ttl: seconds to retain an idempotency key; ``history_ttl`` by default.
        recovery: a reconnecting client receives ``"all"`` missed events, or only the ``"latest"``.
        slow: what happens to a slow subscriber: ``"evict"``, ``"conflate"`` or ``"drop_oldest"``.
        max_subscribers: per channel and node; ``None`` for no limit.
        anonymous: allow reading without credentials.
        publish_from_client: users who may read a channel may publish to it.
        snapshot: ``None``, ``"stored"``, a webhook URL or a `SnapshotProvider`.
        snapshot_ttl: minimum seconds that an unused channel keeps its stored snapshot and version.
        presence: track which users are subscribed to each channel.
        join_leave: announce users who join or leave. Implies ``presence``.

    Raises:
        TypeError: an option has the wrong type.
        ValueError: an option is out of range.
    """

    name: str = DEFAULT_NAMESPACE
    history_size: int = 1000
    history_ttl: float = 3600.0
    idempotency_ttl: float | None = None
    recovery: Recovery = "all"
    slow: SlowPolicy = "evict"
    max_subscribers: int | None = None
    anonymous: bool = False
    publish_from_client: bool = False
    snapshot: str | SnapshotProvider | None = None
    snapshot_ttl: float = SNAPSHOT_TTL
    presence: bool = False
    join_leave: bool = False

    def __post_init__(self) -> None:
        """Validate the options."""
        if not isinstance(self.name, str):
            raise TypeError(f"a namespace's name must be a string, not {type(self.name).__name__}")
        if _NAME.fullmatch(self.name) is None:
            raise ValueError(
                "a namespace's name must be 1 to 200 of A-Z a-z 0-9 . _ ~ @ | + = -, not "
                f"{self.name[:80]!a}"
            )
        checked_integer("history_size", self.history_size, 0)
        if self.history_size > _MAX_HISTORY:
            raise ValueError(
                f"history_size must be at most {_MAX_HISTORY}, not {self.history_size}"
            )
        _check_seconds("history_ttl", self.history_ttl)
        _check_seconds("snapshot_ttl", self.snapshot_ttl)
        if self.idempotency_ttl is not None:
            _check_seconds("idempotency_ttl", self.idempotency_ttl)
        _check_choice("recovery", self.recovery, ("all", "latest"))
        _check_choice("slow", self.slow, ("evict", "conflate", "drop_oldest"))
        if self.max_subscribers is not None:
            checked_integer("max_subscribers", self.max_subscribers, 1)
        for name in ("anonymous", "publish_from_client", "presence", "join_leave"):
            if not isinstance(getattr(self, name), bool):
                raise TypeError(f"{name} must be true or false")
        if self.join_leave and not self.linked:
            raise ValueError(
                'join_leave needs recovery="all" and a slow policy other than "conflate", because '
                "a join event would replace the latest value. Use presence instead."
            )
        self._check_snapshot()

    @property
    def policy(self) -> HistoryPolicy:
        """The retention policy passed to the broker."""
        return HistoryPolicy(
            size=min(self.history_size, 1) if self.recovery == "latest" else self.history_size,
            ttl=self.history_ttl,
            idempotency_ttl=(
                self.history_ttl if self.idempotency_ttl is None else self.idempotency_ttl
            ),
            snapshot_ttl=self.snapshot_ttl,
        )

    @property
    def linked(self) -> bool:
        """Whether streams receive every event rather than only the latest."""
        return self.recovery == "all" and self.slow != "conflate"

    def _check_snapshot(self) -> None:
        if self.snapshot is None or callable(self.snapshot):
            return
        if not isinstance(self.snapshot, str):
            raise TypeError("snapshot must be 'stored', a URL, a callable or None")
        if self.snapshot != "stored" and not self.snapshot.startswith(("http://", "https://")):
            raise ValueError(
                f"snapshot must be 'stored' or an http URL, not {self.snapshot[:80]!a}"
            )


def _check_seconds(name: str, value: object) -> None:
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError(f"{name} must be a number of seconds, not {type(value).__name__}")
    if not 0 < value < math.inf:
        raise ValueError(f"{name} must be positive, not {value}")


def _check_choice(name: str, value: object, choices: tuple[str, ...]) -> None:
    if value not in choices:
        raise ValueError(f"{name} must be one of {', '.join(choices)}, not {str(value)[:80]!a}")
