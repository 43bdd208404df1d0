"""Lets the answers on an application's own routes finish at a shutdown.

No other process can resume them. Their streams therefore leave the drain for a limited time, while
the signal goes on to the server, which stops listening. The server waits neither for a detached
stream nor for a run whose client has left, so the end of the lifespan waits for those.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import signal
from typing import TYPE_CHECKING, Any, Final, Self
from weakref import WeakKeyDictionary, WeakSet

from tidegate._internal.clock import monotonic
from tidegate.stream._uvicorn.shutdown import postpone_lifespan_shutdown
from tidegate.stream.drain import LOCAL_LINGER_SECONDS, Drain
from tidegate.stream.signals import chain_of_loop

if TYPE_CHECKING:
    from tidegate.channel import Channel
    from tidegate.sessions.run import Run
    from tidegate.sessions.session import Session
    from tidegate.stream.drain import DrainableStream
    from tidegate.stream.listeners import Listener


_log = logging.getLogger("tidegate.sessions")

_SESSION_SECONDS: Final = 20.0
_CHANNEL_SECONDS: Final = 8.0
"""A plain channel may be idle, and Docker kills a process 10 s after the signal."""

_CHECK_SECONDS: Final = 0.05


class SessionsDrain(Drain):
    """The drain that `Sessions` creates for itself. It is also a signal's `Background` work."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._runs: WeakKeyDictionary[Channel, set[Run]] = WeakKeyDictionary()  # of each session
        # The channels that an own route has streamed, until a cut is logged, and the open streams.
        self._own_channels: WeakSet[Channel] = WeakSet()
        self._own_streams: dict[DrainableStream, Channel] = {}
        # The streams that have left the drain, each with the time at which its shutdown began.
        self._finishing: dict[DrainableStream, float] = {}
        self._timer: asyncio.TimerHandle | None = None  # the next `_check_finishing`
        self._signalled_at: float | None = None  # cleared when answers may no longer finish

    @property
    def open_streams(self) -> int:
        """The number of open streams."""
        return super().open_streams + len(self._finishing)

    def add_session(self, session: Session) -> None:
        """Let a session's runs decide how long its streams may continue."""
        self._runs[session.channel] = session.runs

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        chain_of_loop().add_background(self)
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await self._wait_for_answers()
        finally:
            self._stop_waiting()
            chain_of_loop().remove_background(self)
            await super().__aexit__()

    # -- signals -------------------------------------------------------------------------

    def notice_signal(self, age: float, forwarded: asyncio.Event) -> None:  # noqa: ARG002
        """See `Background`."""
        self._signalled_at = monotonic() - age
        for stream in self._own_streams:
            self._let_finish(stream, self._signalled_at)

    async def finish(self, handler: object) -> None:
        """See `Background`."""
        if handler is signal.SIG_DFL:  # the signal will kill the process
            await self._wait_for_answers()
            await self.drain()
        else:
            # The lifespan may close the pool that saves an answer before it exits the sessions.
            postpone_lifespan_shutdown(handler, self._wait_for_answers)

    def disconnect(self) -> None:
        """Abort every open stream, and wait for no answer."""
        self._stop_waiting()
        super().disconnect()

    cut = disconnect  # released name

    async def _wait_for_answers(self) -> None:
        # Both conditions end at the time limit.
        while self._finishing or any(map(self._lets_finish, self._list_answering())):  # noqa: ASYNC110
            await asyncio.sleep(_CHECK_SECONDS)
        for channel in self._list_answering():
            self._log_cut(channel)

    def _list_answering(self) -> list[Channel]:
        return [channel for channel in self._own_channels if self._runs.get(channel)]

    def _stop_waiting(self) -> None:
        self._signalled_at = None
        for stream in list(self._finishing):
            self._return_to_drain(stream)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    # -- streams -------------------------------------------------------------------------

    def _note_channel(
        self, stream: DrainableStream, channel: Channel, *, is_implicit: bool
    ) -> None:
        super()._note_channel(stream, channel, is_implicit=is_implicit)
        if is_implicit and stream in self._streams:  # its first write may have ended it
            self._own_channels.add(channel)
            self._own_streams[stream] = channel
            if self._signalled_at is not None:
                self._let_finish(stream, self._signalled_at)

    def discard(self, stream: DrainableStream) -> None:
        """Unregister a stream that has ended."""
        self._own_streams.pop(stream, None)
        self._finishing.pop(stream, None)
        super().discard(stream)

    def _close_streams_of(self, listener: Listener) -> None:
        for stream, channel in self._own_streams.items():
            if self._streams.get(stream) is listener and channel in self._runs:
                self._let_finish(stream, monotonic() - LOCAL_LINGER_SECONDS)
        super()._close_streams_of(listener)

    def _lets_finish(self, channel: Channel) -> bool:
        if self._signalled_at is None:
            return False
        return self._may_be_answering(channel) and self._has_time(channel, self._signalled_at)

    def _may_be_answering(self, channel: Channel) -> bool:
        """Only a session knows whether something still writes to its channel."""
        return channel not in self._runs or bool(self._runs[channel])

    def _has_time(self, channel: Channel, began_at: float) -> bool:
        return monotonic() < began_at + self._get_limit(channel)

    def _get_limit(self, channel: Channel) -> float:
        return _SESSION_SECONDS if channel in self._runs else _CHANNEL_SECONDS

    def _let_finish(self, stream: DrainableStream, began_at: float) -> None:
        if self._may_be_answering(self._own_streams[stream]):
            super().discard(stream)
            self._finishing.setdefault(stream, began_at)
            self._schedule_check()

    def _schedule_check(self) -> None:
        if self._finishing and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(
                _CHECK_SECONDS, self._check_finishing, context=contextvars.Context()
            )

    def _check_finishing(self) -> None:
        self._timer = None
        due = []
        for stream, began_at in self._finishing.items():
            channel = self._own_streams[stream]
            if not self._has_time(channel, began_at):
                self._log_cut(channel)
                due.append(stream)
            elif not self._may_be_answering(channel) and not _is_delivering(stream, channel):
                due.append(stream)
        for stream in due:
            self._return_to_drain(stream)
        if due:
            self._flush_channels()
        for stream in due:
            self.end(stream)
        self._schedule_check()

    def _return_to_drain(self, stream: DrainableStream) -> None:
        del self._finishing[stream]
        self.add(stream)

    def _log_cut(self, channel: Channel) -> None:
        if channel in self._own_channels:
            self._own_channels.remove(channel)
            _log.warning(
                "the shutdown cut off %r, so its answer may be incomplete. It gets %g s after a "
                "signal. If it never ends, enter and pass an explicit Drain, which does not wait.",
                channel.name,
                self._get_limit(channel),
            )


def _is_delivering(stream: DrainableStream, channel: Channel) -> bool:
    """Return whether closing a stream now could cut off an answer that its client still reads."""
    if channel.closed:
        return True  # the stream ends by itself
    return getattr(stream, "full", False) or channel._has_unsent_frames()  # noqa: SLF001
