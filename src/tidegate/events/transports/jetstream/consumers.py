"""Names and lists the consumers of the event stream.

A listing has only the consumers that responded to the server. The others are *silent*, usually
during an election. A silent consumer exists, so nobody may conclude anything from its absence.
"""

from __future__ import annotations

import asyncio
import re
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tidegate._internal.clock import monotonic
from tidegate.backends.nats.jetstream import Page, digest, read_pages
from tidegate.errors import BrokerUnavailable

if TYPE_CHECKING:
    from collections.abc import Iterable

    from tidegate.backends.nats.jetstream import Stream


_READABLE_LENGTH: Final = 48
_OWN_NAME: Final = re.compile(r"[\w-]{1,48}_[0-9a-f]{12}")
_PAUSE: Final = 0.25


class Listing(NamedTuple):
    """All consumers of a stream."""

    consumers: list[dict[str, Any]]  # the state of the durable ones that have responded
    silent: set[str]  # the names of those that have not
    offline: set[str]  # those of them that no running server can host, so no election helps

    @property
    def awaited(self) -> set[str]:
        """The silent consumers that may be Tidegate's, and may soon have a leader."""
        return set(filter(is_own_name, self.silent - self.offline))


class _Entry(NamedTuple):
    state: dict[str, Any] | None
    is_offline: bool = False


def build_name(group: str, pattern: str) -> str:
    """Return the name of the consumer of a group and a pattern."""
    identity = f"{group} {pattern}"
    return f"{_make_readable(identity)}_{digest(identity)[:12]}"


def is_own_name(name: str) -> bool:
    """Return whether `build_name` may have built a name."""
    return _OWN_NAME.fullmatch(name) is not None


def may_belong_to(group: str, name: str) -> bool:
    """Return whether `build_name` may have built a name for this group."""
    return is_own_name(name) and name.startswith(_make_readable(f"{group} "))


def require_responses(silent: Iterable[str]) -> None:
    """Raise `BrokerUnavailable` if a decision depends on any silent consumers."""
    if name := min(silent, default=""):
        raise BrokerUnavailable(
            f"The NATS consumer {name} did not respond. If this outlasts an election, start its "
            "servers, or remove it with `nats consumer rm`."
        )


async def read_listing(stream: Stream) -> Listing:
    """List the consumers. While some are `awaited`, try again within the connection's timeout."""
    deadline = monotonic() + stream.connection.timeout
    while True:
        entries = await read_pages(partial(_read_page, stream))
        states = [entry.state for entry in entries.values() if entry.state]
        listing = Listing(
            consumers=[state for state in states if "durable_name" in state["config"]],
            silent={name for name, entry in entries.items() if entry.state is None},
            offline={name for name, entry in entries.items() if entry.is_offline},
        )
        if not listing.awaited or monotonic() + _PAUSE >= deadline:
            return listing
        await asyncio.sleep(_PAUSE)


async def _read_page(stream: Stream, offset: int) -> Page[_Entry]:
    page = await stream.api("CONSUMER.LIST", offset=offset)
    # If all servers of a consumer are down, the page has a placeholder without a name or a state.
    states = page["consumers"] or ()
    down = {state["config"].get("durable_name") for state in states if not state["name"]}
    entries = {state["name"]: _Entry(state) for state in states if state["name"]}
    for name in page.get("missing") or ():
        entries[name] = _Entry(None, is_offline=name in down)
    for name in page.get("offline") or ():  # it needs a newer server
        entries[name] = _Entry(None, is_offline=True)
    return Page(entries, page["total"], page["limit"])


def _make_readable(text: str) -> str:
    return re.sub(r"[^A-Za-z0-9-]", "_", text)[:_READABLE_LENGTH]
