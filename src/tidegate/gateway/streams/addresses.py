"""Resolve a client's IP address, including behind reverse proxies."""

from __future__ import annotations

from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence


LOOPBACK: Final = ("127.0.0.0/8", "::1/128")

UNKNOWN: Final = "unknown"
"""Stands for any unparsable address. Some proxies send this value too."""

_LOCALHOST: Final = "127.0.0.1"
_MAX_HOPS: Final = 32
_SITE_BITS: Final = 64
_CACHE_SIZE: Final = 256
"""Enough for the proxies and for clients that reconnect immediately."""


class Proxies:
    """The proxies whose ``X-Forwarded-For`` is trusted.

    Args:
        trusted: networks, such as ``10.0.0.0/8``, or single addresses.

    Raises:
        ValueError: an entry is neither.
    """

    def __init__(self, trusted: Iterable[str] = LOOPBACK) -> None:
        self._networks = tuple(ip_network(network, strict=False) for network in trusted)
        # The same few addresses recur, and each lookup takes microseconds.
        self._trusts = lru_cache(maxsize=_CACHE_SIZE)(self._is_trusted)

    def client(self, peer: str | None, forwarded: Sequence[bytes]) -> str:
        """Return the client's IP address.

        ``X-Forwarded-For`` is read from right to left, up to the first untrusted address. Earlier
        entries may be forged.

        Args:
            peer: the connection's peer; ``None`` for a Unix socket, which is treated as loopback.
            forwarded: the ``X-Forwarded-For`` values, in order.
        """
        address = _normalize_host(peer or _LOCALHOST)
        if not forwarded or not self._trusts(address):
            return address
        rest = b",".join(forwarded)
        for _ in range(_MAX_HOPS):
            rest, comma, entry = rest.rpartition(b",")
            address = _normalize_host(entry.decode("latin-1"))
            if not comma or not self._trusts(address):
                break
        return address

    def _is_trusted(self, address: str) -> bool:
        known = _parsed(address)
        return known is not None and any(known in network for network in self._networks)


def is_loopback(address: str) -> bool:
    """Return whether an address from `Proxies.client` is loopback."""
    return address == "::1" or address.startswith("127.")


def limit_key(address: str) -> str | int:
    """Return the key under which an address from `Proxies.client` is limited.

    IPv6 is limited per /64, which one site controls. That key is an integer to save memory.
    """
    return _ipv6_prefix(address) if ":" in address else address


@lru_cache(maxsize=_CACHE_SIZE)
def _ipv6_prefix(address: str) -> int:
    return int(IPv6Address(address)) >> _SITE_BITS


def _parsed(address: str) -> IPv4Address | IPv6Address | None:
    try:
        known = ip_address(address)
    except ValueError:
        return None
    # A dual-stack socket reports IPv4 clients as mapped IPv6 addresses.
    mapped = known.ipv4_mapped if isinstance(known, IPv6Address) else None
    return known if mapped is None else mapped


@lru_cache(maxsize=_CACHE_SIZE)
def _normalize_host(entry: str) -> str:
    """Normalize an address and strip the port that some proxies add."""
    host = entry.strip()
    if host.startswith("["):
        host = host[1:].partition("]")[0]
    elif host.count(":") == 1:
        host = host.partition(":")[0]
    known = _parsed(host)
    return UNKNOWN if known is None else str(known)
