"""What a transport is: it takes frames, and hands them to those who subscribe.

Bus and transports share the types of this module; the contract is tested by
`tidegate.testing.check_transport`, which every transport passes.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, NotRequired, Protocol, TypedDict

import msgspec

from tidegate.events.capabilities import Capabilities

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime

    from tidegate.config import Config
    from tidegate.events.envelope import Envelope
    from tidegate.events.retry import Retry
    from tidegate.events.router import Router

__all__ = [
    "BusContext",
    "Capabilities",
    "Deliver",
    "Frame",
    "GaveUp",
    "GroupInfo",
    "Receipt",
    "RelayTransport",
    "StreamInfo",
    "StreamTransport",
    "SubscriptionSpec",
    "Transport",
    "TransportSubscription",
    "TxTransport",
    "rounds_by_key",
]


class Receipt:
    """Accompanies a delivery so that the lease inbox can batch its writes.

    Attributes:
        upcoming: returns the frames that will be delivered next.
        recorded: ``None``, or a future that the inbox sets. The acknowledgement waits for it.
    """

    __slots__ = ("recorded", "upcoming")

    upcoming: Callable[[], Iterable[Frame]]
    recorded: Any


class Frame(msgspec.Struct, frozen=True):
    """A checked event on its way.

    Attributes:
        envelope: its metadata. What its ``payload`` holds is for those who published: a transport
            sends ``body``.
        body: the payload as JSON. `tidegate.events.codec.encode` makes the event of both that
            travels on a wire.
        channels: the gateway channels that the ``live`` transport publishes it to.
        deliver_at: the outbox holds it until this time.
        receipt: optionally set by the transport that delivers it.
    """

    envelope: Envelope
    body: bytes
    channels: tuple[str, ...] = ()
    deliver_at: datetime | None = None
    receipt: Receipt | None = None


def rounds_by_key(frames: Sequence[Frame]) -> list[list[int]]:
    """Split frames into rounds with at most one frame per key, and return their indexes.

    Sending one round at a time keeps each key in order even if a frame is rejected.
    """
    rounds: list[list[int]] = []
    seen: dict[str, int] = {}
    for index, frame in enumerate(frames):
        number, key = 0, frame.envelope.key
        if key is not None:
            number = seen[key] = seen.get(key, -1) + 1
        if number == len(rounds):
            rounds.append([])
        rounds[number].append(index)
    return rounds


Deliver = Callable[..., Awaitable[None]]
"""Handles a frame, and raises if that failed. Its second argument is how often it is tried now:
without it, that is the first time."""

GaveUp = Callable[[BaseException, Frame], None]
"""Is told of an accepted frame that will not be handled, and why. Neither waits nor raises."""


class BusContext(msgspec.Struct, kw_only=True):
    """What a bus passes to the optional ``bind(context)`` method of its transports.

    Attributes:
        config: the settings. Sections other than ``events`` are filled in by `from_config`.
        router: resolves event types to routes.
        transports: all transports of the bus, by name.
        send: publishes frames to the named transport through the middleware, with a timeout.
        report: passes an undeliverable event to the error sink.
    """

    config: Config
    router: Router
    transports: Mapping[str, Transport]
    send: Callable[[str, Sequence[Frame]], Awaitable[Sequence[BaseException | None]]]
    report: GaveUp


class SubscriptionSpec(msgspec.Struct, frozen=True, kw_only=True):
    """What a subscription asks of a transport.

    Attributes:
        pattern: the events' type, or a glob of types.
        gave_up: is told of each frame that was accepted for this subscription, and that the
            transport gives up: it failed for good, or there was no time left to handle it.
        name: of the handler, for people.
        group: who shares the events, where the transport has groups.
        concurrency: how many events are handled at once. Those of one key never are.
        retry: how often and when a failed event is tried again; ``None`` as the transport does.
    """

    pattern: str
    gave_up: GaveUp
    name: str = "handler"
    group: str | None = None
    concurrency: int = 1
    retry: Retry | None = None


class TransportSubscription(Protocol):
    """What `Transport.subscribe` returns."""

    async def unsubscribe(self) -> None:
        """Begin no further delivery. Idempotent, also inside a handler.

        Handlers that run go on, and are not waited for.
        """


class Transport(Protocol):
    """Takes frames, and hands them to those who subscribe.

    A bus that could not start stops its transports, and may start them again.
    """

    @property
    def name(self) -> str:
        """What routes call it."""

    @property
    def capabilities(self) -> Capabilities:
        """What it promises."""

    async def start(self) -> None:
        """Connect. Raises if that is not possible."""

    async def stop(self, timeout: float) -> None:  # noqa: ASYNC109 - it ends in good order
        """Refuse new frames, finish what was accepted, and let go of everything.

        A durable transport stops reading at once; another one delivers what it has accepted.
        Handlers that still run after ``timeout`` seconds are cancelled, and frames that were not
        handled are given up. Idempotent, also before or after a failed `start`.

        Raises:
            ShutdownTimeout: some handlers had not ended in time; it names them.
        """

    async def publish(self, frames: Sequence[Frame]) -> Sequence[BaseException | None]:
        """Accept frames, in order: for each of them ``None``, or why it was refused.

        If a frame of a key is not accepted, no later frame of that key in the same call is. What
        it raises stands for all frames.
        """

    async def subscribe(self, spec: SubscriptionSpec, deliver: Deliver) -> TransportSubscription:
        """Hand matching frames to ``deliver`` from now on."""


class TxTransport(Transport, Protocol):
    """A transport that takes part in the caller's transaction."""

    async def publish_tx(self, tx: Any, frames: Sequence[Frame]) -> Sequence[BaseException | None]:
        """Accept frames as `publish` does, if and when ``tx`` is committed.

        For `EventBus.publish_sync` it is called in the thread of that, also before `start`, with a
        ``tx`` that is not awaited. Then there is no event loop, and it must not wait for anything.
        """


class RelayTransport(TxTransport, Protocol):
    """A transport with the ``relays`` capability."""

    sink: str
    """The target of events whose route names no other transport."""

    runs_relay: bool
    """Whether this process forwards events, or only stores them."""

    @property
    def retry_window(self) -> float:
        """The most seconds between the first and last attempt, outages excluded."""

    def start_relay(self) -> None:
        """Start forwarding. The bus calls this once targets and subscriptions are ready."""

    async def stop_relay(self, timeout: float) -> None:  # noqa: ASYNC109
        """Stop forwarding. Publishing keeps working until `stop`."""


class GroupInfo(TypedDict):
    """Who reads a stream together."""

    name: str
    """The group's."""
    consumers: int
    """How many it has."""
    pending: int
    """Events that were delivered, and are not handled yet."""
    lag: int | None
    """Events that were not delivered yet; ``None`` if that is not known."""
    last_delivered_id: str
    """The entry that was delivered last."""


class StreamInfo(TypedDict):
    """A stream of events that is kept outside of this process."""

    stream: str
    """Its name there."""
    length: int
    """How many events it has."""
    groups: list[GroupInfo]
    """Who reads it."""
    error: NotRequired[str]
    """Why not everything is known of it."""


class StreamTransport(Transport, Protocol):
    """A transport whose streams can be looked at."""

    async def streams(self) -> Sequence[StreamInfo]:
        """List them. What goes wrong with one is its ``error``."""
