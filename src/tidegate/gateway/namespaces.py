"""Namespaces and retention policies, shared by the configuration and the gateway."""

from __future__ import annotations

import math
import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Literal

from tidegate.channel.options import checked_integer
from tidegate.errors import UnknownNamespace
from tidegate.gateway.brokers.base import SNAPSHOT_TTL, HistoryPolicy
from tidegate.gateway.names import DEFAULT_NAMESPACE, namespace_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

__all__ = ["Namespace", "Namespaces", "Recovery", "SlowPolicy", "SnapshotProvider"]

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


@dataclass(frozen=True, slots=True, kw_only=True)
class Namespace:
    """Options for the channels whose names start with ``<name>:``.

    Attributes:
        name: the prefix; ``default`` applies to names without ``:``.
        history_size: events to retain; 0 for live only. At most 1 with ``recovery="latest"``.
        history_ttl: seconds after the last publish until the history is dropped.
        idempotency_ttl: seconds to retain an idempotency key; ``history_ttl`` by default.
        recovery: which missed events a reconnecting client receives.
        slow: how to handle a slow subscriber.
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


class Namespaces:
    """A gateway's namespaces.

    Unknown namespaces get the default options if none are configured or ``open_to_all`` is set, as
    with ``--dev``. Otherwise they are rejected.

    Raises:
        TypeError: an item is not a `Namespace`.
        ValueError: two have the same name.
    """

    def __init__(self, namespaces: Iterable[Namespace] = (), *, open_to_all: bool = False) -> None:
        self._configured: dict[str, Namespace] = {}
        for namespace in map(_checked, namespaces):
            if namespace.name in self._configured:
                raise ValueError(f"the namespace {namespace.name} is configured twice")
            self._configured[namespace.name] = namespace
        self.any_presence = any(one.presence or one.join_leave for one in self._configured.values())
        self._fallback = Namespace() if open_to_all or not self._configured else None
        self._policies = {name: one.policy for name, one in self._configured.items()}
        self._fallback_policy = HistoryPolicy() if self._fallback is None else self._fallback.policy

    def __iter__(self) -> Iterator[Namespace]:
        """Yield the configured namespaces, then the fallback if there is one."""
        yield from self._configured.values()
        if self._fallback is not None:
            yield self._fallback

    @property
    def any_anonymous(self) -> bool:
        """Whether any namespace allows anonymous reads."""
        return any(one.anonymous for one in self)

    def of(self, channel: str) -> Namespace:
        """Return the options of a channel.

        Raises:
            UnknownNamespace: its namespace is not configured, but others are.
        """
        name = namespace_of(channel)
        found = self._configured.get(name, self._fallback)
        if found is None:
            raise UnknownNamespace(name)
        return found

    def unknown(self, channels: Iterable[str]) -> list[str]:
        """Return the channels for which `of` would raise."""
        if self._fallback is not None:
            return []
        return [name for name in channels if namespace_of(name) not in self._configured]

    def policy_of(self, channel: str) -> HistoryPolicy:
        """Return a channel's cached retention policy, or raise `UnknownNamespace`."""
        name = namespace_of(channel)
        policy = self._policies.get(name)
        if policy is not None:
            return policy
        if self._fallback is None:
            raise UnknownNamespace(name)
        return self._fallback_policy


def _checked(namespace: object) -> Namespace:
    if not isinstance(namespace, Namespace):
        raise TypeError(f"a namespace must be a Namespace(name=...), not {str(namespace)[:80]!a}")
    return namespace


def _check_seconds(name: str, value: object) -> None:
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError(f"{name} must be a number of seconds, not {type(value).__name__}")
    if not 0 < value < math.inf:
        raise ValueError(f"{name} must be positive, not {value}")


def _check_choice(name: str, value: object, choices: tuple[str, ...]) -> None:
    if value not in choices:
        raise ValueError(f"{name} must be one of {', '.join(choices)}, not {str(value)[:80]!a}")
