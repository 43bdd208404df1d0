"""The broker interface and its data types.

Any ordered store can implement it. `tidegate.testing.check_broker` tests the contract.
Positions have a fixed format: create them with `make_position` and `next_number` from
`tidegate.gateway.wire.position`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence  # noqa: TC003 - msgspec reads it
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec

from tidegate._internal.results import encodable
from tidegate.config.namespace import SNAPSHOT_TTL, HistoryPolicy
from tidegate.gateway.wire.position import number_of

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

__all__ = [
    "HISTORY_LIMIT",
    "PAGE_BYTES",
    "SNAPSHOT_TTL",
    "Broker",
    "BrokerCapabilities",
    "BrokerSink",
    "ChangeLog",
    "Head",
    "HistoryPage",
    "HistoryPolicy",
    "Publication",
    "PublishError",
    "PublishRequest",
    "PublishResult",
    "Snapshot",
    "build_error",
    "lookup_policy",
]

HISTORY_LIMIT: Final = 1000
"""The default maximum number of events in a history page."""

PAGE_BYTES: Final = 4 * 1024 * 1024
"""A page ends with the event that brings its payloads to this size."""

ENVELOPE_BYTES: Final = 200
"""An estimate of what an envelope adds to its payload."""


class BrokerCapabilities(msgspec.Struct, frozen=True, kw_only=True):
    """What a broker can do, including its optional features.

    For the fields that default to ``None``, the broker's methods, base classes and attributes then
    decide. ``False`` turns an inherited feature off. If a class attribute declares a feature that
    the class does not implement, the node logs a warning when it starts.

    Attributes:
        durable: its history survives the end of the process.
        shared: several nodes may use it.
        paced: it lets streams write while it delivers a burst, so batches need not be kept small.
        subscribes_in_bulk: a subscribe takes a few round trips, however many channels it has.
            Otherwise a node bounds the channels that it subscribes to at once.
        finds_channels: it has ``has_channel``; see `Broker`.
        measures_quiet: it has ``measure_quiet``; see `Broker`.
        has_cluster_stores: it has ``open_cluster_stores``; see `ClusterStores`.
        keeps_checkpoints: it is a `CheckpointStore`, so a relay can repair its losses.
        lists_changes: it is a `ChangeLog`, so a node need not poll every idle channel.
        combines_publishes: the server may pass several requests' events to one `Broker.publish`.
        min_run_batch: the events that a run may queue even on an overloaded node.
    """

    durable: bool
    shared: bool
    paced: bool = False
    subscribes_in_bulk: bool | None = None
    finds_channels: bool | None = None
    measures_quiet: bool | None = None
    has_cluster_stores: bool | None = None
    keeps_checkpoints: bool | None = None
    lists_changes: bool | None = None
    combines_publishes: bool | None = None
    min_run_batch: int | None = None


class PublishRequest(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A validated, encoded event to publish.

    Attributes:
        payload: the position-independent part of the envelope, as a compact JSON object with
            ``data``, ``_meta`` and optionally ``tags``, ``version`` and ``publishedAt``.
        tags: a copy of the tags in ``payload``.
        version: if set, the event is suppressed unless this exceeds the channel's last version.
        idempotency_key: repeating a key on a channel returns the original result.
    """

    channel: str
    type: str
    payload: bytes
    tags: Mapping[str, str] | None = None
    version: int | None = None
    idempotency_key: str | None = None
    policy: HistoryPolicy = HistoryPolicy()


class PublishResult(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The result of a successful publish.

    Attributes:
        position: the event's position; the original's if duplicate, the head if suppressed.
        prev: the preceding position; ``""`` for the first event of an epoch.
        duplicate: nothing was published because the idempotency key was already used.
        suppressed: nothing was published because the version was not newer.
    """

    channel: str
    position: str
    epoch: str
    prev: str
    duplicate: bool = False
    suppressed: bool = False


class PublishError(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a failed publish. The event may still have been stored.

    Attributes:
        code: ``broker_unavailable``, ``broker_error`` or another ``snake_case`` code.
        error: a human-readable message.
        certain: the event was definitely not stored.
    """

    channel: str
    code: str
    error: str
    certain: bool = False


def build_error(
    request: PublishRequest, problem: str, *, code: str = "broker_unavailable", certain: bool = True
) -> PublishError:
    """Build the result of a failed publish, by default one that may succeed later."""
    return PublishError(channel=request.channel, code=code, error=problem, certain=certain)


@encodable
class Publication(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A stored event, as read from history or delivered to nodes.

    Attributes:
        prev: the preceding position; ``""`` for the first event of an epoch.
        epoch: the history generation that both positions belong to.
        payload: see `PublishRequest`, also for ``tags`` and ``version``.
    """

    position: str
    prev: str
    epoch: str
    type: str
    payload: bytes
    tags: Mapping[str, str] | None = None
    version: int | None = None

    @property
    def size(self) -> int:
        """The approximate size in bytes."""
        return len(self.payload) + ENVELOPE_BYTES


@encodable
class Head(msgspec.Struct, frozen=True):
    """A channel's latest position.

    Attributes:
        epoch: identifies this generation of the history.
        position: the newest event's, even if it has expired; ``""`` before the first event.
    """

    epoch: str
    position: str


@encodable
class HistoryPage(msgspec.Struct, frozen=True, kw_only=True):
    """A page of history and the head, from one atomic read of the primary.

    Attributes:
        publications: in the requested order.
        complete: there are no more events in the requested direction.
    """

    publications: Sequence[Publication]
    head: Head
    complete: bool

    @property
    def epoch(self) -> str:
        """The head's epoch."""
        return self.head.epoch


@encodable
class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """The full state of a channel at a position.

    Attributes:
        state: encoded JSON.
        position: the last event reflected in the state.
    """

    state: bytes
    position: str
    epoch: str

    def decoded(self) -> Any:
        """Return the state, decoded."""
        return msgspec.json.decode(self.state)


class BrokerSink(Protocol):
    """Receives a broker's notifications on the event loop. Methods neither block nor raise.

    A sink may also provide ``on_burst(channel, count)``, to be called before many events are
    delivered together, and ``history_policy(channel)`` (see `lookup_policy`).
    """

    def on_publication(self, channel: str, publication: Publication) -> None:
        """Receive an event. Events may be delayed, duplicated, reordered or lost."""

    def on_reset(self, channel: str, head: Head) -> None:
        """Receive the head of a new epoch. This is as unreliable as `on_publication`."""

    def on_disconnected(self) -> None:
        """Note that messages are being lost. The broker resubscribes by itself."""

    def on_reconnected(self) -> None:
        """Note that all subscriptions are restored; compare heads to detect lost events."""


def lookup_policy(sink: BrokerSink | None, channel: str) -> HistoryPolicy | None:
    """Return a channel's policy for calls that carry none, such as `Broker.put_snapshot`.

    A sink that knows the namespaces, as a node does, provides `history_policy(channel)`.
    """
    lookup = getattr(sink, "history_policy", None)
    return None if lookup is None else lookup(channel)


def find_newest_number(heads: Mapping[str, Head]) -> int:
    """Return the highest number in any of the positions, which most brokers take from a clock."""
    return max((number_of(head.position) for head in heads.values()), default=0)


class ChangeLog(ABC):
    """An optional base of a broker that can list changed channels.

    A node then polls the heads of those channels, instead of those of all idle channels.
    """

    @abstractmethod
    async def read_changes(self) -> Collection[str]:
        """Return every subscribed channel whose head may have moved since the last successful call.

        The result must not depend on notifications, because it serves to detect their loss.
        """


class Broker(Protocol):
    """Stores channel history and delivers events between nodes.

    If the store is unreachable, `publish` returns errors and the other methods raise
    `tidegate.errors.BrokerUnavailable`. A cancelled call may still take effect. Calls must not
    block each other. Declare optional features in `BrokerCapabilities`.

    A broker may also provide ``async has_channel(channel) -> bool``, which creates nothing. Without
    it, looking up a missing run creates an empty channel.

    With ``async measure_quiet(heads) -> float``, a live page whose data has not changed is rendered
    once instead of twice. It takes a dict of `Head` by channel, and returns a lower bound of the
    seconds since the store's *birth*, and since each of those heads was stored. The birth is the
    last time that the store may have lost a head: its creation, a restart or `remove_history`. A
    hosted gateway calls it without heads when it starts, so that a birth can be recorded.
    """

    @property
    def capabilities(self) -> BrokerCapabilities:
        """What this broker can do."""

    async def start(self, sink: BrokerSink) -> None:
        """Connect and start notifying ``sink``. May be called again after `stop`."""

    async def stop(self) -> None:
        """Close all connections. Idempotent, also before or after a failed `start`.

        It may run in another task than `start`.
        """

    async def publish(self, batch: Sequence[PublishRequest]) -> list[PublishResult | PublishError]:
        """Store and deliver each event atomically, and return one result per request.

        A channel's events are appended in batch order, and concurrent batches in call order. A
        failed request never raises or affects the others.
        """

    async def subscribe(self, channels: Iterable[str]) -> dict[str, Head]:
        """Subscribe to channels and return their heads. Idempotent.

        Every event after the returned head is delivered, and earlier ones may be. A channel without
        an epoch gets one, so that its first event can be linked.
        """

    async def unsubscribe(self, channels: Iterable[str]) -> None:
        """Unsubscribe, ignoring unknown channels. Messages in flight may still arrive."""

    async def history(
        self,
        channel: str,
        *,
        after: str | None = None,
        limit: int = HISTORY_LIMIT,
        newest_first: bool = False,
    ) -> HistoryPage:
        """Read a page and the head atomically from the primary.

        Args:
            channel: gets an epoch if it has none.
            after: an exclusive bound in the reading direction. The position need not exist.
            limit: the maximum number of events; 0 reads only the head. `PAGE_BYTES` may shorten a
                page, but not below one event.
            newest_first: read backwards.
        """

    async def heads(self, channels: Iterable[str]) -> dict[str, Head]:
        """Return the channels' heads and extend the lifetime of their metadata."""

    async def remove_history(self, channel: str) -> Head:
        """Delete a channel's events and snapshot, and return the empty head of its new epoch.

        Subscribed nodes are notified through `BrokerSink.on_reset`.
        """

    async def put_snapshot(self, channel: str, state: bytes, position: str) -> Snapshot:
        """Store the state at ``position`` of the current epoch.

        Raises:
            SnapshotAhead: the channel has not reached the position, or a newer snapshot exists.
        """

    async def get_snapshot(self, channel: str) -> Snapshot | None:
        """Return the stored snapshot, if any. It may belong to an earlier epoch."""
