"""Lets sessions' runs, and the answers on an application's own routes, finish at a shutdown.

No other process can resume them. Their streams therefore leave the drain for a limited time, while
the signal goes on to the server, which stops listening. The server waits neither for a detached
stream nor for a run without a client, so the end of the lifespan waits for those.

A run that the lifespan itself has started is a feed, and every other run is a job. A feed may end
only when the lifespan stops it, so it delays the shutdown only through its open streams.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import signal
from typing import TYPE_CHECKING, Any, Final, Self
from weakref import WeakKeyDictionary, WeakSet

from tidegate._internal.clock import monotonic
from tidegate.channel import lifecycle
from tidegate.stream._uvicorn.shutdown import is_reloading_server, postpone_lifespan_shutdown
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

_QUIET_SECONDS: Final = 5.0
"""A longer wait for the default limits is logged, before Docker can kill the process."""

_CHECK_SECONDS: Final = 0.05
_MAX_LOGGED_NAMES: Final = 10


def build_drain(shutdown_timeout: float | None, **options: Any) -> Drain:
    """Create the drain of a `Sessions` that was given none. `options` are those of `Drain`."""
    if shutdown_timeout is None or shutdown_timeout > 0:
        return SessionsDrain(shutdown_timeout, **options)
    if shutdown_timeout == 0:
        return Drain(**options)
    raise ValueError(f"shutdown_timeout must be 0 or more seconds, or None, not {shutdown_timeout}")


class SessionsDrain(Drain):
    """A drain that waits for answers. It is also a signal's `Background` work."""

    def __init__(self, timeout: float | None, **options: Any) -> None:
        super().__init__(**options)
        self._timeout = timeout  # replaces both default limits
        self._runs: WeakKeyDictionary[Channel, set[Run]] = WeakKeyDictionary()  # of each session
        self._lifespan: asyncio.Task[Any] | None = None  # the task that has entered this drain
        self._feeds: WeakSet[Run] = WeakSet()
        self._own_streams: dict[DrainableStream, Channel] = {}  # the open streams of own routes
        self._logged_cuts: WeakSet[Channel] = WeakSet()
        # The streams that have left the drain, each with the time at which its shutdown began.
        self._finishing: dict[DrainableStream, float] = {}
        self._timer: asyncio.TimerHandle | None = None  # the next `_check_finishing`
        self._signalled_at: float | None = None  # cleared when answers may no longer finish
        # Both describe one shutdown, so entering the drain again resets them.
        self._has_logged_wait = False
        self._logs_cuts = True

    @property
    def open_streams(self) -> int:
        """The number of open streams."""
        return super().open_streams + len(self._finishing)

    def add_session(self, session: Session) -> None:
        """Let a session's runs decide how long its streams may continue."""
        self._runs[session.channel] = session.runs

    def add_run(self, run: Run) -> None:
        """Note a run, in the task that starts it."""
        if asyncio.current_task() is self._lifespan:
            self._feeds.add(run)

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        self._lifespan = asyncio.current_task()
        self._logged_cuts.clear()
        self._has_logged_wait = False
        self._logs_cuts = True
        chain_of_loop().add_background(self)
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await self._wait_for_answers()
            self._log_cut_feeds()
        finally:
            self._lifespan = None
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
            self._log_cut_feeds()
            await self.drain()
        elif self._timeout is None and is_reloading_server(handler):
            # Each saved file stops this server, and would otherwise wait for every open tab.
            self._logs_cuts = False
            self._stop_waiting()
            await self.drain()
        else:
            # The lifespan may close the pool that saves an answer before it exits the sessions.
            postpone_lifespan_shutdown(handler, self._wait_for_answers)

    def disconnect(self) -> None:
        """Abort every open stream, and wait for no answer."""
        self._stop_waiting()
        super().disconnect()

    async def _wait_for_answers(self) -> None:
        while self._find_awaited():  # until the time limit at most
            self._log_long_wait()
            await asyncio.sleep(_CHECK_SECONDS)
        for channel in self._list_with_jobs():
            self._log_cut(channel)

    def _find_awaited(self) -> dict[Channel, float]:
        """Return the channels that delay the shutdown, each with the time its wait began."""
        awaited = {self._own_streams[stream]: since for stream, since in self._finishing.items()}
        if self._signalled_at is not None:
            for channel in filter(self._lets_finish, self._list_with_jobs()):
                awaited.setdefault(channel, self._signalled_at)
        return awaited

    def _list_with_jobs(self) -> list[Channel]:
        return [
            channel
            for channel, runs in self._runs.items()
            if any(run not in self._feeds for run in runs)
        ]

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
        if self._timeout is not None:
            return self._timeout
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
        self._log_long_wait()
        self._schedule_check()

    def _return_to_drain(self, stream: DrainableStream) -> None:
        del self._finishing[stream]
        self.add(stream)

    def _log_long_wait(self) -> None:
        if self._timeout is not None or self._has_logged_wait:
            return
        awaited = self._find_awaited()
        if not awaited or monotonic() < min(awaited.values()) + _QUIET_SECONDS:
            return
        self._has_logged_wait = True
        names = sorted(repr(channel.name) for channel in awaited)
        if len(names) > _MAX_LOGGED_NAMES:
            names[_MAX_LOGGED_NAMES:] = [f"and {len(names) - _MAX_LOGGED_NAMES} more"]
        _log.warning(
            "the shutdown is waiting for %s to finish, for up to %g s in all. If a stream never "
            "ends, pass Sessions(shutdown_timeout=0), or the seconds that your answers need.",
            ", ".join(names),
            max(map(self._get_limit, awaited)),
        )

    def _log_cut(self, channel: Channel) -> None:
        if self._logs_cuts and channel not in self._logged_cuts:
            self._logged_cuts.add(channel)
            _log.warning(
                "the shutdown cut off %r, so its answer may be incomplete. It gets %g s after a "
                "signal. Set Sessions(shutdown_timeout=) higher, or to 0 if it never ends.",
                channel.name,
                self._get_limit(channel),
            )

    def _log_cut_feeds(self) -> None:
        for channel, runs in self._runs.items():
            is_running = any(not run.task.cancelling() for run in runs)
            if is_running and self._logs_cuts and channel not in self._logged_cuts:
                self._logged_cuts.add(channel)
                _log.warning(
                    "the shutdown cut off %r, which the lifespan has started. Await or cancel "
                    "that work before the lifespan leaves 'async with sessions'.",
                    channel.name,
                )


def _is_delivering(stream: DrainableStream, channel: Channel) -> bool:
    """Return whether closing a stream now could cut off an answer that its client still reads."""
    if channel.closed:
        return True  # the stream ends by itself
    return getattr(stream, "full", False) or lifecycle.has_unsent_frames(channel)
