"""Open gateway subscriptions for `EventStream`."""

from __future__ import annotations

from contextlib import suppress
from copy import copy
from typing import TYPE_CHECKING, Final, cast

import msgspec

from tidegate.errors import BrokerUnavailable, StreamDenied
from tidegate.gateway.node.joins import MAX_WAIT
from tidegate.gateway.node.ring import Phase
from tidegate.gateway.outages import NodeUnavailable
from tidegate.gateway.subscription.follower import ReplayForecast
from tidegate.gateway.subscription.iteration import GatewaySubscription
from tidegate.gateway.subscription.subscription import Subscription, build_share_key
from tidegate.gateway.wire.cursor import AFTER_LOSS
from tidegate.stream.engine import engine_of_loop
from tidegate.stream.opening import Opened, OpeningDenied, OpeningRefused

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from tidegate.gateway.node.local import LocalChannel
    from tidegate.gateway.node.node import Node
    from tidegate.gateway.publish.reauthorization import Reauthorizations
    from tidegate.gateway.streams.registry import OpenStream
    from tidegate.gateway.subscription.stream_request import StreamRequest
    from tidegate.stream import Drain


_HEAD_SECONDS: Final = 1.0
"""How long the response's headers wait for the stream to join."""

_MAX_HEAD_SECONDS: Final = 25.0
"""Many proxies respond with 504 after 30 s without headers, and `EventSource` then never retries.

Only a stream behind other subscribes waits this long. `JoinQueue` fails the others after 10 s.
"""


class StreamSubscription(GatewaySubscription):
    """A subscription to iterate in-process or pass to an `EventStream`.

    Args:
        node: the node to subscribe on.
        request: the channels and options. An HTTP client's cursor overrides its cursor.
        drain: closes its streams at shutdown.
        knows_cursor: ``request`` already contains the HTTP client's cursor, if any.

    Attributes:
        place: if set, channels that the node denies are removed from it, and so from presence.
    """

    _join_timeout = MAX_WAIT
    _was_delayed = False  # set by `_join` if the node has deferred or retried a subscribe

    def __init__(
        self,
        node: Node,
        request: StreamRequest,
        *,
        drain: Drain | None,
        knows_cursor: bool = False,
    ) -> None:
        super().__init__(lambda: node.subscribe(request))
        self._node = node
        self._request = request
        self._drain = drain
        self.knows_cursor = knows_cursor
        self.place: OpenStream | None = None

    @property
    def drain(self) -> Drain | None:
        """The drain that closes its streams at shutdown."""
        return self._drain

    def as_raw(self) -> StreamSubscription:
        """Return an equivalent source whose streams use the raw format."""
        return self if self._request.raw else self._replace(raw=True)

    def as_poll(self) -> StreamSubscription:
        """Return an equivalent source whose streams end after their replay."""
        return self._replace(replay_only=True)

    def _replace(self, **changes: bool) -> StreamSubscription:
        source = copy(self)
        source._request = msgspec.structs.replace(self._request, **changes)  # noqa: SLF001
        return source

    async def open_wire(self, cursor: str | None, *, max_queued: int | None) -> Opened:
        """Open a stream for a client; see `tidegate.stream.WireSource`.

        Returns when the stream has joined. If that takes over 1 s, it returns as soon as the node
        has subscribed to all channels, and the outcome is reported in the stream.

        Raises:
            OpeningDenied: all channels are denied.
            OpeningRefused: the broker is unavailable or has not subscribed in time, or all
                channels are full.
        """
        request = self._build_request(cursor, max_queued)
        stream = await self._join(request)
        headers = {} if stream.is_joining else build_start_headers(stream, request)
        return self._finish_opening(stream, headers)

    async def _join(self, request: StreamRequest) -> Subscription:
        """Subscribe, and wait or raise as `open_wire` describes."""
        if (problem := self._node.start_problem) is not None:
            raise OpeningRefused("broker_unavailable", self._node.outages.describe(problem))
        stream = self._node.subscribe(
            request,
            is_for_client=True,
            timeout=self._join_timeout,
            headers_timeout=_MAX_HEAD_SECONDS,
            drain=self._drain,
        )
        channels = cast("tuple[LocalChannel, ...]", stream.channels)
        known = {channel: channel.reauthorizations for channel in channels}
        pending = [channel for channel in channels if channel.phase is not Phase.READY]
        try:
            with suppress(TimeoutError):
                await stream.joined(_HEAD_SECONDS)
            if stream.is_joining:
                if not self._node.available:
                    # Refuse, or the client would receive only heartbeats.
                    raise NodeUnavailable("the broker is unavailable")  # noqa: TRY301
                await self._prepare_early_headers(stream)
            if any(channel.delayed is not None for channel in pending):
                self._was_delayed = True
                _end_if_outdated(stream, known)
        except BrokerUnavailable as error:
            stream.abort()
            problem = self._node.outages.describe(error)
            raise OpeningRefused("broker_unavailable", problem) from error
        except StreamDenied as denied:
            stream.abort()
            raise denial(denied) from None
        except BaseException:
            stream.abort()
            raise
        return stream

    async def _prepare_early_headers(self, stream: Subscription) -> None:
        """Wait until a stream that is slow to join can keep the promises of an open stream."""
        try:
            await stream.subscribed(_MAX_HEAD_SECONDS - _HEAD_SECONDS)
        except TimeoutError:
            raise NodeUnavailable("the broker did not confirm the subscription in time") from None
        if stream.is_joining:  # its stream_open follows when it has joined, or a stream_error
            stream.promise_events()

    def open_wire_now(self, cursor: str | None, *, max_queued: int | None) -> Opened | None:
        """Open a stream without waiting, or return ``None`` if that requires the broker."""
        channels = self._node.held(self._request.channels)
        if channels is None:
            return None
        request = self._build_request(cursor, max_queued)
        replays = request.cursor is not None or request.tail is not None or request.from_beginning
        # A group's streams start at its heads, report no denied channel, and stay open.
        may_share = not (replays or request.denied or request.replay_only)
        if may_share and (opened := self._open_in_group(channels, request)) is not None:
            return opened
        stream = self._node.subscribe(request)
        if stream.is_joining or stream.refused:
            # The caller falls back to `open_wire`.
            stream.abort()
            return None
        headers = build_start_headers(stream, request)
        return self._finish_opening(stream, headers)

    def _finish_opening(self, stream: Subscription, headers: Mapping[str, str]) -> Opened:
        stream.has_client = True
        if stream.denied and (slot := self.place) is not None:
            slot.channels = tuple(name for name in slot.channels if name not in stream.denied)
        return Opened(feed=stream, stream_id=stream.stream_id, headers=headers, end=stream.end)

    def _open_in_group(
        self, channels: Sequence[LocalChannel], request: StreamRequest
    ) -> Opened | None:
        """Share the subscription of a caught-up socket group with the same options."""
        key = build_share_key(
            channels, request.tags, (request.max_queued, request.max_queued_bytes), raw=request.raw
        )
        group = engine_of_loop().group_of(key, chunked=True)
        if group is None or not isinstance(group.feed, Subscription):
            return None
        stream_id, frame, cursor = group.feed.open_shared()
        return Opened(
            stream_id=stream_id, headers={"last-event-id": cursor}, group=group, first=(frame,)
        )

    def _build_request(self, cursor: str | None, max_queued: int | None) -> StreamRequest:
        request = self._request
        if cursor is not None:
            request = msgspec.structs.replace(request, cursor=cursor)
        if max_queued is not None:
            request = msgspec.structs.replace(request, max_queued=max_queued)
        return request


def _end_if_outdated(stream: Subscription, known: Mapping[LocalChannel, Reauthorizations]) -> None:
    """End a stream that has waited, if a channel has had a reauthorization since ``known``.

    A refusal would keep the client away for up to 30 s. Only a stream of `Live` can still be
    joining without headers. That one continues here, and `Live` ends it when it has joined.
    """
    if any(channel.reauthorizations is not before for channel, before in known.items()):
        for channel in known:
            channel.keep(was_delayed=True)
        stream.has_client = True
        stream.reauthorize()


def build_start_headers(stream: Subscription, request: StreamRequest) -> Mapping[str, str]:
    """Return a joined stream's ``Last-Event-ID``. It equals the request's only without a loss."""
    if request.cursor is None:
        return {"last-event-id": stream.start_cursor}
    replay = stream.predict_replay()
    if replay is ReplayForecast.UNKNOWN:
        return {}
    if replay is ReplayForecast.LOSSY:
        return {"last-event-id": AFTER_LOSS}
    return {"last-event-id": request.cursor if stream.honoured else stream.start_cursor}


def denial(denied: StreamDenied) -> OpeningDenied | OpeningRefused:
    """Build the error for a stream with no channels left, using their common reason if any."""
    codes = set(denied.denied.values())
    if codes == {"subscriber_limit"}:
        return OpeningRefused(
            "subscriber_limit", "the channels have reached their subscriber limit; retry later"
        )
    if codes == {"unknown_namespace"}:
        return OpeningDenied(
            403,
            "unknown_namespace",
            "the namespaces of these channels are not configured; the part of a channel's name "
            "before its first : is its namespace",
        )
    code = codes.pop() if len(codes) == 1 else "access_denied"
    return OpeningDenied(403, code, str(denied))
