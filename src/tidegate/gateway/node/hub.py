"""The node's active channels and their broker subscriptions."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final

from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.features import read_hint
from tidegate.gateway.node.local import LocalChannel
from tidegate.gateway.node.reader import CALL_SECONDS
from tidegate.gateway.node.ring import Phase
from tidegate.gateway.outages import NodeUnavailable

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

    from tidegate.gateway.namespaces import Namespace
    from tidegate.gateway.node.local import ChannelHost


_log = logging.getLogger("tidegate.gateway")

BATCH: Final = 512
"""The maximum number of channels per broker call."""

MAX_SUBSCRIBING: Final = 512
"""With this many channels in flight, new streams wait. Otherwise a wave would time out together.

The channels of streams that cannot wait do not count. A steady flow of such streams would otherwise
leave no room for those that do wait.

A broker that subscribes in bulk needs no bound. There, the calls that wait for a silent shard or a
locked row would only take the room of healthy channels.
"""

_BOUNDED_BATCH: Final = 128
"""The channels per subscribe under that bound, so that one stalled call leaves room for others."""

_RETRY_SECONDS: Final = 1.0


class Hub:
    """Keeps one broker subscription per channel in use.

    Concurrent first subscribers share one subscribe call. If it fails, they all fail and no state
    remains. In a wave, most channels are tried once more before that.

    A channel is unsubscribed once it has been unused for ``unsubscribe_delay`` seconds on
    the monotonic ``clock``. It is never subscribed while its unsubscribe is in flight. Each
    subscribe first awaits ``wake``, so that no stream starts on a node that has not caught up.
    """

    def __init__(
        self,
        host: ChannelHost,
        *,
        unsubscribe_delay: float,
        clock: Callable[[], float],
        options_of: Callable[[str], Namespace],
        wake: Callable[[], Awaitable[None]],
    ) -> None:
        self._wake = wake
        self._host = host
        self._delay = unsubscribe_delay
        self._clock = clock
        self._options_of = options_of
        self._channels: dict[str, LocalChannel] = {}
        self.get = self._channels.get  # returns a channel if it is active on this node
        # Channels without streams, oldest first, until `unsubscribe_idle` or a stream takes them.
        self._vacated: dict[LocalChannel, None] = {}
        # Channels that the next `_flush` subscribes to.
        self._wanted: dict[str, LocalChannel] = {}
        # The channels that count towards `MAX_SUBSCRIBING`, until their `_subscribe` task ends.
        self._counted: set[LocalChannel] = set()
        self.confirmed_at = float("-inf")  # when a subscribe last succeeded
        # Channels with an unsubscribe in flight. If a follower enters one, it is subscribed again.
        self._unsubscribing: set[LocalChannel] = set()
        self._flushing = False  # set by `subscribe`, cleared by `_flush`
        self._closed = False  # set by `close`; a restarted node creates a new hub

    def __len__(self) -> int:
        return len(self._channels)

    def __iter__(self) -> Iterator[LocalChannel]:
        return iter(self._channels.values())

    def names(self) -> list[str]:
        """Return the names of the active channels."""
        return list(self._channels)

    def channel(self, name: str) -> LocalChannel:
        """Get or create a channel. Call `subscribe` when a stream may start on it.

        Raises:
            UnknownNamespace: the channel's namespace is not configured.
        """
        channel = self._channels.get(name)
        if channel is None:
            channel = LocalChannel(name, self._options_of(name), self._host, self._clock)
            self._channels[name] = channel
        self._vacated.pop(channel, None)
        return channel

    def vacated(self, channel: LocalChannel) -> None:
        """Start the unsubscribe delay of a channel that has no streams left."""
        channel.vacated_at = self._clock()
        # Reinsert to keep the dict in deadline order.
        self._vacated.pop(channel, None)
        self._vacated[channel] = None

    def close(self) -> None:
        """Abandon all channels without unsubscribing from the broker."""
        self._closed = True
        for channel in self._channels.values():
            channel.abandon()

    # -- subscribing -----------------------------------------------------------------------

    @property
    def has_room(self) -> bool:
        """Whether another stream may subscribe; see `MAX_SUBSCRIBING`."""
        return self._is_bulk or len(self._counted) < MAX_SUBSCRIBING

    @property
    def _is_bulk(self) -> bool:
        return read_hint(self._host.broker, "subscribes_in_bulk", default=False)

    def subscribe(self, channel: LocalChannel, *, can_wait: bool = True) -> None:
        """Subscribe if necessary, together with all channels requested in this loop iteration.

        Args:
            channel: the channel.
            can_wait: whether its stream would have waited for room; see `MAX_SUBSCRIBING`.
        """
        # A channel is still leaving if its unsubscribe failed, so the broker's state is unknown.
        if channel.phase not in (Phase.NEW, Phase.LEAVING) or channel in self._unsubscribing:
            return
        channel.phase = Phase.SUBSCRIBING
        self._wanted[channel.name] = channel
        if can_wait:
            self._counted.add(channel)
        if not self._flushing:
            self._flushing = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        # One task per batch, so a stalled batch does not block the others.
        self._flushing = False
        size = BATCH if self._is_bulk else _BOUNDED_BATCH
        while self._wanted and not self._closed:
            batch = dict(islice(self._wanted.items(), size))
            for name in batch:
                del self._wanted[name]
            self._host.start_task(partial(self._subscribe, batch), "subscribe")

    async def _subscribe(self, batch: dict[str, LocalChannel]) -> None:
        try:
            error = await self._try_subscribe(batch)
            if error is not None:
                await self._refuse_or_retry(batch, error)
        finally:
            self._counted.difference_update(batch.values())
            self._host.joins.subscribe_deferred()

    async def _try_subscribe(self, batch: dict[str, LocalChannel]) -> BrokerUnavailable | None:
        """Start the channels, or return the error for their streams."""
        try:
            async with asyncio.timeout(CALL_SECONDS):
                await self._wake()
                heads = await self._host.broker.subscribe(batch)
        except BrokerUnavailable as error:
            return error
        except Exception as error:  # noqa: BLE001 - reported to the waiting streams
            _log.warning("subscribe failed: %r", error)
            return NodeUnavailable("the broker failed to subscribe to the channel")
        self.confirmed_at = self._clock()
        for name, channel in batch.items():
            channel.ready(heads[name])
            if not channel.followers:
                self.vacated(channel)
        return None

    async def _refuse_or_retry(self, batch: dict[str, LocalChannel], error: Exception) -> None:
        # This counts streams, because one channel may be shared by a whole wave.
        claim_refusals = self._host.joins.claim_refusals
        batch = self._fail_where(batch, error, lambda channel: claim_refusals(channel.streams))
        if not batch:
            return
        await asyncio.sleep(_RETRY_SECONDS)
        batch = self._fail_where(batch, error, lambda channel: not channel.followers)
        for channel in batch.values():
            channel.note_delay(channel.followers)
        # Only once, or one broken channel would keep the others of its call waiting.
        if batch and (second_error := await self._try_subscribe(batch)):
            self._fail_batch(batch, second_error)

    def _fail_where(
        self,
        batch: dict[str, LocalChannel],
        error: Exception,
        should_fail: Callable[[LocalChannel], bool],
    ) -> dict[str, LocalChannel]:
        """Fail some of the channels, and return the others."""
        failed = {name: channel for name, channel in batch.items() if should_fail(channel)}
        if failed:
            self._fail_batch(failed, error)
        return {name: channel for name, channel in batch.items() if name not in failed}

    def _fail_batch(self, batch: dict[str, LocalChannel], error: Exception) -> None:
        # Remove them before notifying streams, so an immediate retry starts clean.
        for name in batch:
            del self._channels[name]
        for channel in batch.values():
            channel.abandon()
            channel.failed(error)
            self._vacated.pop(channel, None)
        # The subscribe may have partly succeeded.
        self._host.start_task(partial(self._roll_back_subscribe, list(batch)), "unsubscribe")

    async def _roll_back_subscribe(self, names: list[str]) -> None:
        names = [name for name in names if name not in self._channels]
        try:
            async with asyncio.timeout(CALL_SECONDS):
                await self._host.broker.unsubscribe(names)
        except BrokerUnavailable, TimeoutError:
            _log.debug("cannot roll back a failed subscribe")

    # -- unsubscribing ---------------------------------------------------------------------

    def unsubscribe_idle(self) -> None:
        """Unsubscribe from channels whose delay has elapsed."""
        limit = self._clock() - self._delay
        leaving: list[LocalChannel] = []
        for channel in list(self._vacated):
            if channel.vacated_at > limit:
                break
            if channel.kept_until > self._clock():
                continue
            del self._vacated[channel]
            busy = channel.phase is Phase.SUBSCRIBING or channel in self._unsubscribing
            if not channel.followers and not busy:
                channel.phase = Phase.LEAVING
                channel.delayed = None
                leaving.append(channel)
        for start in range(0, len(leaving), BATCH):
            batch = leaving[start : start + BATCH]
            self._unsubscribing.update(batch)
            self._host.start_task(partial(self._unsubscribe, batch), "unsubscribe")

    async def _unsubscribe(self, channels: list[LocalChannel]) -> None:
        done = False
        try:
            async with asyncio.timeout(CALL_SECONDS):
                await self._host.broker.unsubscribe([channel.name for channel in channels])
            done = True
        except Exception as error:  # noqa: BLE001 - retried until it succeeds
            _log.info("unsubscribe failed and will be retried: %r", error)
        finally:
            self._unsubscribing.difference_update(channels)
        for channel in channels:
            if channel.followers:
                # A follower entered during the unsubscribe.
                self.subscribe(channel)
            elif done:
                del self._channels[channel.name]
                self._vacated.pop(channel, None)
                channel.abandon()
                self._host.joins.release(channel)  # its cancelled reader cannot
            else:
                self.vacated(channel)
