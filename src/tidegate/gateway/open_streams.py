"""Who is connected to this node: every open stream, whose it is, and how to end it."""

from __future__ import annotations

import asyncio
import heapq
import logging
import random
import time
from typing import TYPE_CHECKING, Final

from tidegate.gateway.limits import Limits, StreamLimits
from tidegate.stream import farewells
from tidegate.stream.frames import jittered
from tidegate.stream.opening import OpeningDenied, OpeningRefused
from tidegate.stream.refusal import REVOKED

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from tidegate.gateway.access.grant import Grant
    from tidegate.gateway.access.revocation import Revocations
    from tidegate.stream.place import PlacedStream

__all__ = ["OpenStream", "OpenStreams"]

_log = logging.getLogger("tidegate.gateway")

_FAREWELL_SECONDS: Final = 0.5
"""How long a stream may take to write its last frame; all of it is over within a second."""

_SLICE: Final = 0.002
_GONE: Final = "your credentials have been revoked"


class OpenStream:
    """One stream's place on its node, from before it begins until it has ended.

    There is one for each stream, for as long as that lasts: it is small, and holds nothing of the
    request.

    Attributes:
        user: whose it is; ``None``: nobody's in particular.
        token_id: what names the credentials that opened it.
        address: where from.
        channels: what it was asked for; a session as ``session/ID``.
        since: when it began, in seconds since 1970.
        stream: what writes it; ``None`` before it begins and when it has ended.
    """

    __slots__ = ("_streams", "address", "channels", "since", "stream", "token_id", "user")

    def __init__(
        self, streams: OpenStreams, grant: Grant, address: str, channels: tuple[str, ...]
    ) -> None:
        self._streams = streams
        self.user = grant.user
        self.token_id = grant.token_id
        self.address = address
        self.channels = channels
        self.since = 0.0
        self.stream: PlacedStream | None = None

    @property
    def id(self) -> str:
        """The stream's id; empty while it is not open."""
        return "" if self.stream is None else self.stream.name

    def take(self) -> None:
        """See `StreamPlace.take`."""
        self._streams.admit(self)

    def began(self, stream: PlacedStream) -> None:
        """See `StreamPlace.began`."""
        self.stream = stream
        self._streams.add(self)

    def ended(self) -> None:
        """See `StreamPlace.ended`."""
        self._streams.discard(self)
        self.stream = None


class _Leaving:
    """Streams that have been told to end.

    Attributes:
        streams: those that have not.
        over: set when there are none.
    """

    def __init__(self, streams: Iterable[OpenStream]) -> None:
        self.streams = set(streams)
        self.over = asyncio.Event()

    def discard(self, stream: OpenStream) -> None:
        """A stream has ended."""
        self.streams.discard(stream)
        if not self.streams:
            self.over.set()


class OpenStreams:
    """The streams of one node, counted against its limits. All of it belongs to one event loop.

    Args:
        limits: how many there may be.
        revocations: whose streams may not begin, nor go on.
        retry_ms: what those who are disconnected are told to wait, ± 20 %.
        clock: the time in seconds since 1970.
        now: a time in seconds that only grows.
        rng: draws from [0, 1), for jitter.

    Attributes:
        on_change: called with a stream and ``True`` when it opens, ``False`` when it closes.
        user_limit_reached: returns whether a user is at the cluster-wide stream limit.
    """

    def __init__(
        self,
        limits: StreamLimits,
        revocations: Revocations,
        *,
        retry_ms: int = 3000,
        clock: Callable[[], float] = time.time,
        now: Callable[[], float] = time.monotonic,
        rng: Callable[[], float] = random.random,
    ) -> None:
        self._limits = Limits(limits)
        self._revocations = revocations
        self._retry_ms = retry_ms
        self._clock = clock
        self._now = now
        self._rng = rng
        self._streams: dict[str, OpenStream] = {}
        self._leaving: list[_Leaving] = []
        self.on_change: Callable[[OpenStream, bool], None] | None = None
        self.user_limit_reached: Callable[[str], bool] | None = None

    def __iter__(self) -> Iterator[OpenStream]:
        return iter(self._streams.values())

    def __len__(self) -> int:
        return len(self._streams)

    # -- for the streams ---------------------------------------------------------------------

    def admit(self, stream: OpenStream) -> None:
        """Count a stream that is about to begin.

        Raises:
            OpeningDenied: its client has been revoked.
            OpeningRefused: a limit is reached. Nobody is cut to make room.
        """
        if self._is_revoked(stream):
            raise OpeningDenied(403, REVOKED, _GONE)
        reached = self._limits.take(
            stream.user, stream.address, self._now(), self.user_limit_reached
        )
        if reached is not None:
            raise OpeningRefused(reached.kind, reached.error)

    def add(self, stream: OpenStream) -> None:
        """Take note of a stream that has begun."""
        stream.since = self._clock()
        self._streams[stream.id] = stream
        if self.on_change is not None:
            self.on_change(stream, True)
        if self._is_revoked(stream):
            # While it waited for its channels. Not at once: it is not ready for its end yet.
            asyncio.get_running_loop().call_soon(self._dismiss, stream)

    def discard(self, stream: OpenStream) -> None:
        """Forget a stream that has ended, or has come to nothing."""
        began = stream.stream is not None
        if began:
            self._streams.pop(stream.id, None)
            if self.on_change is not None:
                self.on_change(stream, False)
            for leaving in self._leaving:
                leaving.discard(stream)
        self._limits.release(stream.user, stream.address, began=began)

    # -- for who looks after them ------------------------------------------------------------

    def get(self, stream_id: str) -> OpenStream | None:
        """Return the open stream of an id."""
        return self._streams.get(stream_id)

    def page(self, *, after: str = "", limit: int = 100) -> list[OpenStream]:
        """Return a part of the open streams, in the order of their ids.

        Who goes on behind the last id of a page sees each stream that is open all the while, once.

        Args:
            after: only streams whose id sorts behind this.
            limit: the most streams.
        """
        found = heapq.nsmallest(limit, (name for name in self._streams if name > after))
        return [self._streams[name] for name in found]

    def of_user(self, user: str) -> list[OpenStream]:
        """Return the open streams of a user."""
        return [one for one in self._streams.values() if one.user == user]

    def of_token(self, token_id: str) -> list[OpenStream]:
        """Return the open streams that were opened with some credentials."""
        return [one for one in self._streams.values() if one.token_id == token_id]

    async def disconnect(self, streams: Iterable[OpenStream]) -> int:
        """End streams whose clients may come back: they go on at their cursors.

        Returns when they have ended, within a second. Cancelled, it cuts what has not.

        Returns:
            How many were open.
        """
        return await self._end(streams, self._come_back)

    async def dismiss(self, streams: Iterable[OpenStream]) -> int:
        """End streams of clients that have been revoked; else as `disconnect`."""
        return await self._end(streams, self._revoked)

    async def _end(self, streams: Iterable[OpenStream], last: Callable[[], bytes]) -> int:
        found = [one for one in streams if one.stream is not None]
        if not found:
            return 0
        _log.info("streams to be ended by hand: %d", len(found))
        loop = asyncio.get_running_loop()
        until = loop.time() + _SLICE
        leaving = _Leaving(found)
        self._leaving.append(leaving)
        try:
            async with asyncio.timeout(_FAREWELL_SECONDS):
                for one in found:
                    if one.stream is not None:
                        one.stream.farewell(last(), _FAREWELL_SECONDS)
                    if loop.time() >= until:
                        # Thousands of farewells are not to hold up all else.
                        await asyncio.sleep(0)
                        until = loop.time() + _SLICE
                await leaving.over.wait()
        except TimeoutError:
            _log.debug("streams that did not end in time: %d", len(leaving.streams))
        finally:
            self._leaving.remove(leaving)
            for one in leaving.streams:
                if one.stream is not None:
                    one.stream.cut()
        return len(found)

    def _dismiss(self, stream: OpenStream) -> None:
        if stream.stream is not None:
            stream.stream.farewell(self._revoked(), _FAREWELL_SECONDS)

    def _is_revoked(self, stream: OpenStream) -> bool:
        return self._revocations.covers(stream.token_id, stream.user)

    def _come_back(self) -> bytes:
        return farewells.come_back(jittered(0.8 * self._retry_ms, 1.2 * self._retry_ms, self._rng))

    def _revoked(self) -> bytes:
        return farewells.revoked(int(self._clock() * 1000))
