"""Stream limits per user and IP address, and the connection rate limit."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import msgspec

from tidegate.gateway.streams.addresses import is_loopback, limit_key

if TYPE_CHECKING:
    from collections.abc import Callable

    from tidegate.channel.frames import StreamErrorKind


class StreamLimits(msgspec.Struct, frozen=True, kw_only=True):
    """A node's stream limits. ``None`` disables a limit; loopback clients are exempt.

    Attributes:
        per_user: concurrent streams per user; approximate across a cluster.
        per_address: concurrent streams per IPv4 address or IPv6 /64, authenticated or not.
        per_second: new streams per second from all clients.

    Raises:
        ValueError: a limit is below 1.
    """

    per_user: int | None = 32
    per_address: int | None = 256
    per_second: int | None = 2000

    def __post_init__(self) -> None:
        """Validate the limits."""
        for name in self.__struct_fields__:
            limit = getattr(self, name)
            if limit is not None and limit < 1:
                raise ValueError(f"{name} must be at least 1, or None for no limit, not {limit}")


class LimitReached(NamedTuple):
    """The error kind and message for a rejected stream."""

    kind: StreamErrorKind
    error: str


class Rate:
    """A token bucket that holds one second's worth of tokens."""

    __slots__ = ("_at", "_left", "_per_second")

    def __init__(self, per_second: int) -> None:
        self._per_second = per_second
        self._left = float(per_second)
        self._at = float("-inf")

    def take(self, now: float) -> bool:
        """Take a token if one is available at the monotonic time ``now``."""
        if now > self._at:
            filled = self._left + (now - self._at) * self._per_second
            self._left = min(float(self._per_second), filled)
            self._at = now
        if self._left < 1.0:
            return False
        self._left -= 1.0
        return True

    def refund(self) -> None:
        """Return an unused token."""
        self._left = min(float(self._per_second), self._left + 1.0)


class Limits:
    """Enforces `StreamLimits` on one node."""

    __slots__ = ("_addresses", "_limits", "_rate", "_users")

    def __init__(self, limits: StreamLimits) -> None:
        self._limits = limits
        self._rate = None if limits.per_second is None else Rate(limits.per_second)
        self._users: dict[str, int] = {}
        self._addresses: dict[str | int, int] = {}

    @property
    def counted(self) -> int:
        """How many users and addresses have streams."""
        return len(self._users) + len(self._addresses)

    def take(
        self,
        user: str | None,
        address: str,
        now: float,
        full_in_cluster: Callable[[str], bool] | None = None,
    ) -> LimitReached | None:
        """Reserve capacity for a stream, or reserve nothing and return the limit reached.

        Anonymous clients are limited per address. ``now`` is monotonic time. ``full_in_cluster``
        returns whether a user is at the limit across all nodes.
        """
        if is_loopback(address):
            return None
        limits = self._limits
        if user is not None and (
            _is_full(self._users, user, limits.per_user)
            or (full_in_cluster is not None and full_in_cluster(user))
        ):
            return LimitReached(
                "stream_limit",
                f"this user has {limits.per_user} streams already; close one or retry later",
            )
        site = limit_key(address)
        if _is_full(self._addresses, site, limits.per_address):
            return LimitReached(
                "stream_limit",
                f"there are {limits.per_address} streams from this address already; close one or "
                "retry later",
            )
        if self._rate is not None and not self._rate.take(now):
            return LimitReached(
                "rate_limited",
                "the server's connection rate limit is exceeded; retry later",
            )
        if user is not None:
            self._users[user] = self._users.get(user, 0) + 1
        self._addresses[site] = self._addresses.get(site, 0) + 1
        return None

    def release(self, user: str | None, address: str, *, began: bool) -> None:
        """Release a reservation. If the stream never started, also refund its rate token."""
        if is_loopback(address):
            return
        if user is not None:
            _count_down(self._users, user)
        _count_down(self._addresses, limit_key(address))
        if not began and self._rate is not None:
            self._rate.refund()


def _is_full[T](counts: dict[T, int], name: T, limit: int | None) -> bool:
    return limit is not None and counts.get(name, 0) >= limit


def _count_down[T](counts: dict[T, int], name: T) -> None:
    left = counts[name] - 1
    if left:
        counts[name] = left
    else:
        del counts[name]
