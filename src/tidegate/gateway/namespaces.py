"""Look up a channel's namespace options."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tidegate.config.namespace import Namespace, Recovery, SlowPolicy, SnapshotProvider
from tidegate.errors import UnknownNamespace
from tidegate.gateway.brokers.base import HistoryPolicy
from tidegate.gateway.names import DEFAULT_NAMESPACE, namespace_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

__all__ = ["Namespace", "Namespaces", "Recovery", "SlowPolicy", "SnapshotProvider"]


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
        self._public = list(self._configured.values())  # without those of `reserve`
        self.any_presence = any(
            namespace.presence or namespace.join_leave for namespace in self._configured.values()
        )
        self._fallback = Namespace() if open_to_all or not self._configured else None
        self._policies = {name: namespace.policy for name, namespace in self._configured.items()}
        self._fallback_policy = HistoryPolicy() if self._fallback is None else self._fallback.policy

    def reserve(self, prefix: str, options: Namespace) -> None:
        """Add an internal namespace. Clients cannot reach it if ``prefix`` is an invalid name."""
        self._configured[prefix] = options
        self._policies[prefix] = options.policy

    def extend_default_keys(self, seconds: float) -> None:
        """Keep the idempotency keys of namespaces that are not configured for at least so long."""
        if self._fallback is not None and self._fallback_policy.idempotency_ttl < seconds:
            self._fallback = Namespace(idempotency_ttl=seconds)
            self._fallback_policy = self._fallback.policy

    def __iter__(self) -> Iterator[Namespace]:
        """Yield the configured namespaces, then the fallback if there is one, but none reserved."""
        yield from self._public
        if self._fallback is not None:
            yield self._fallback

    @property
    def any_anonymous(self) -> bool:
        """Whether any namespace allows anonymous reads."""
        return any(namespace.anonymous for namespace in self)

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
        name, colon, _ = channel.partition(":")  # `namespace_of`, inlined for the publish path
        if not colon:
            name = DEFAULT_NAMESPACE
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
