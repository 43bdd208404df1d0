"""The I/O-free state machine shared by the async and sync clients.

`StreamCore` chooses the next `Step`. The I/O layer performs it and reports the outcome.
"""

from __future__ import annotations

import enum
import logging
import math
import random as random_module
import time
from collections import deque
from typing import TYPE_CHECKING, Any, Final

import msgspec

from tidegate.client.chain import Chains
from tidegate.client.cursor import Cursor, parse_epoch
from tidegate.client.events import (
    ChannelNames,
    MalformedFrame,
    StreamEvent,
    parse_frame,
    plain_frame,
)
from tidegate.client.reconnect import (
    DEFAULT_RETRY,
    Reconnect,
    Verdict,
    classify_response,
    retry_after,
    retry_seconds,
)
from tidegate.client.refusal import (
    escape_text,
    parse_denied_channels,
    parse_rejection_frame,
    refusal,
)
from tidegate.client.state import EndReason, StreamState, StreamStatistics, report
from tidegate.client.target import Request, Selection, Target, bearer, redact_url
from tidegate.errors import (
    ChainBroken,
    ChannelsDenied,
    NotAnEventStream,
    SseLimitExceeded,
    StreamRefused,
    StreamUnavailable,
)
from tidegate.sse import Decoder, ServerSentEvent
from tidegate.sse.decoder import DEFAULT_MAX_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from tidegate.client.state import StateCallback


_log = logging.getLogger("tidegate.client")

_MAX_QUEUED_FEATURE: Final = "slow_client_warning"
"""Advertised by servers that support ``?maxQueued``. Others silently ignore the parameter."""
_PREVIEW_CHARS: Final = 80
_NO_ID: Final = "\0"
"""No server can send this id, so "no id yet" differs from an empty ``id:`` line."""


class Step(enum.Enum):
    """The next operation for the I/O layer."""

    TOKEN = "token"  # noqa: S105 - a step's name
    PREFLIGHT = "preflight"
    OPEN = "open"
    READ = "read"
    WAIT = "wait"
    DONE = "done"


class StreamCore:
    """State of one logical stream across reconnects.

    See `connect` for the arguments and their errors. `refreshable` means that the I/O layer can
    fetch a new token.

    Attributes:
        step: the next operation.
        delay: seconds to sleep in `Step.WAIT`.
        end_reason: why the stream reached `Step.DONE`.
    """

    def __init__(
        self,
        url: str,
        *,
        last_event_id: int | str | None = None,
        epoch: str | None = None,
        token: str | None = None,
        refreshable: bool = False,
        max_queued: int | None = None,
        selection: Selection | None = None,
        allow_partial: bool = False,
        headers: Mapping[str, str] | None = None,
        plain: bool = False,
        retry: float = DEFAULT_RETRY,
        max_attempts: int | None = None,
        max_event_bytes: int = DEFAULT_MAX_BYTES,
        on_state: StateCallback | None = None,
        random: Callable[[], float] = random_module.random,
        now: Callable[[], float] = time.time,
    ) -> None:
        _check_limits(
            max_queued=max_queued, max_attempts=max_attempts, max_event_bytes=max_event_bytes
        )
        if not 0 <= retry < math.inf:
            raise ValueError(f"retry must be 0 s or more, not {retry}")
        bearer(token)

        # The kind of stream, which decides how its cursors and frames are read.
        self._plain = plain  # the server is not Tidegate
        self._target = target = _target(url, selection, plain)
        # Channel cursors are opaque; session cursors can be parsed and compared.
        self._opaque = target.channels is not None and not plain
        self._read_cursor = Cursor.opaque if self._opaque else Cursor.read
        if plain:
            self._read_cursor = Cursor.foreign

        # What a request sends. The preflight clears `_max_queued` if the server lacks that option.
        if max_queued is not None:
            target.preflight(token=None, headers={})
        self._max_queued = max_queued
        self._needs_preflight = max_queued is not None
        self._headers = dict(headers or {})
        self._token = token
        self._refreshable = refreshable
        self._refreshed = False  # this attempt has replaced a rejected token, which it may do once

        # The caller's limits and callbacks, which never change.
        self._allow_partial = allow_partial
        self._max_attempts = max_attempts
        self._max_event_bytes = max_event_bytes
        self._on_state = on_state
        self._random = random
        self._now = now

        # What outlasts a response: the cursor, the backoff and each channel's last position.
        cursor = self.given(last_event_id, epoch)
        if cursor is not None and cursor.number is None and not plain and target.load is not None:
            raise ValueError(
                "a session cursor must be a number or <epoch>-<number>, not "
                f"{cursor.text[:_PREVIEW_CHARS]!r}"
            )
        self._reconnect = Reconnect(cursor, retry)
        # A cursor from before ``stream_open`` cannot say where a tail starts, so until that frame
        # the server also needs the tail's length. A caller's own cursor replaces the tail.
        self._needs_tail = cursor is None
        self._chains = None if plain else Chains()
        self._names = ChannelNames()
        self._failures = 0  # attempts since the last admission, for `max_attempts`

        # The current response. `_opened` resets these from its headers.
        self._decoder = Decoder()
        self._epoch: str | None = None
        self._start: Cursor | None = None  # the cursor before its first event
        self._finite = False  # it has a Content-Length
        self._admitted = False  # true once the response is known not to be a rejection

        # Frames for the consumer. The next `take` acknowledges a frame, and moves the cursor.
        self._pending: deque[ServerSentEvent] = deque()
        self._unacked_cursor: Cursor | None = None  # cursor of the frame being handled
        self._unacked_resync = False
        self._session_closed = False  # the response's end then finishes the stream

        # What `statistics` reports.
        self._connects = self._retries = self._events = self._malformed = self._bytes = 0
        self._status = 0
        self._problem = ""

        # What the I/O layer reads; see the class's attributes.
        self.delay = 0.0
        self.end_reason: EndReason | None = None
        self.step = Step.DONE
        self._begin()

    @property
    def cursor(self) -> Cursor | None:
        """The cursor after the last event that the consumer finished handling."""
        return self._reconnect.cursor

    @property
    def channels(self) -> tuple[str, ...]:
        """The stream's channel names; empty for a session."""
        return self._target.channels or ()

    def given(self, last_event_id: int | str | None, epoch: str | None = None) -> Cursor | None:
        """Validate a caller's cursor for this kind of stream; raise `TypeError` or `ValueError`."""
        if self._plain and isinstance(last_event_id, str) and epoch is None:
            cursor = Cursor.foreign(last_event_id)
            if cursor is None:
                raise ValueError(
                    f"last_event_id {last_event_id[:_PREVIEW_CHARS]!a} cannot be sent in a header; "
                    "it needs 1 to 65,536 characters and no control characters"
                )
            return cursor
        check = Cursor.given_opaque if self._opaque else Cursor.given
        return check(last_event_id, epoch)

    @property
    def opening(self) -> bool:
        """Whether entering the context must keep waiting for the stream to open.

        A response of unknown length may stay silent for a long time, so its first frame is not
        awaited.
        """
        if self._connects or self.step is Step.DONE:
            return False
        return self.step is not Step.READ or self._finite

    def statistics(self) -> StreamStatistics:
        """Return a snapshot of the counters."""
        return StreamStatistics(
            connects=self._connects,
            retries=self._retries,
            events=self._events,
            malformed=self._malformed,
            bytes_received=self._bytes,
            last_status=self._status,
            last_problem=self._problem,
        )

    # Called by the consumer.

    def take(self) -> StreamEvent | None:
        """Acknowledge the previous frame and return the next, or ``None`` if `step` must run.

        Raises:
            ChainBroken: there is a gap before the event. Buffered frames are discarded, and the
                stream reconnects from before the gap.
            ChannelsDenied: the stream lacks a channel, and is finished.
        """
        self._acknowledge()
        while self._pending:
            frame = self._pending.popleft()
            if self._needs_tail and frame.type == "stream_open":
                self._needs_tail = False
            cursor = self._read_cursor(frame.id, self._epoch)
            event = self._read(frame, cursor)
            if event is not None and not self._allow_partial:
                self._require_all_channels(event)
            new = event is None or self._chains is None or self._linked(self._chains, event)
            self._unacked_cursor = cursor
            if event is not None and new:
                self._events += 1
                if not self._plain:
                    self._unacked_resync = event.type == "state_resync_required"
                    self._session_closed |= event.type == "session_closed"
                return event
            self._acknowledge()
        return None

    def reopen(self, cursor: Cursor | None) -> None:
        """Discard buffered frames and reconnect at `cursor` without a delay."""
        self._pending.clear()
        self._unacked_cursor = None
        self._unacked_resync = self._session_closed = self._refreshed = False
        self._failures = 0
        if self._chains is not None:
            self._chains.forget()
        self._needs_tail = False
        if cursor is None:
            self._target = self._target.live_only()
        self._reconnect.restarted(cursor)
        self.end_reason = None
        self._begin()

    def close(self) -> None:
        """Discard buffered frames and finish the stream."""
        self._pending.clear()
        if self.step is not Step.DONE:
            self._finish("closed")

    # Called by the I/O layer.

    def request(self) -> Request:
        """Build the request for `Step.PREFLIGHT` or `Step.OPEN`, and report ``connecting``."""
        report(self._on_state, StreamState("connecting", self._reconnect.attempt))
        if self.step is Step.PREFLIGHT:
            return self._target.preflight(token=self._token, headers=self._headers)
        parameters = {} if self._plain or self._opaque else {"ids": "epoch"}
        if self._max_queued is not None:
            parameters["maxQueued"] = str(self._max_queued)
        return self._target.stream(
            cursor=self._reconnect.cursor,
            token=self._token,
            headers=self._headers,
            parameters=parameters,
            keep_tail=self._needs_tail,
        )

    def got_token(self, token: str) -> None:
        """Complete `Step.TOKEN`. An invalid token raises `TypeError` or `ValueError`."""
        bearer(token)
        self._token = token
        self._begin()

    def got_capabilities(self, status: int, headers: Mapping[str, str], body: bytes) -> None:
        """Complete `Step.PREFLIGHT` with the response, after redirects.

        Raises:
            StreamRefused: authentication failed.
            StreamUnavailable: this was the last attempt.
            ValueError: ``max_queued`` is outside the server's range.
        """
        self._status = status
        verdict = classify_response(status, "", can_refresh=self._can_refresh)
        if verdict in {Verdict.REFRESH, Verdict.RETRY}:
            self._retry(verdict, headers)
        elif status == 401:
            raise self.refused("", body)
        else:
            try:
                self._max_queued = negotiated_max_queued(self._max_queued or 0, status, body)
            except ValueError:
                self.give_up()
                raise
            self._needs_preflight = False
            self._begin()

    def answered(self, status: int, headers: Mapping[str, str]) -> Verdict:
        """Complete `Step.OPEN` with the response, after redirects. Header names are lower-case.

        On `Verdict.OPEN`, the caller reads the body in `Step.READ`. On `Verdict.REFUSED`, it reads
        a bounded part and raises the result of `refused`. Otherwise it closes the response.

        Raises:
            NotAnEventStream: a 200 response has the wrong content type.
            StreamUnavailable: this was the last attempt.
        """
        self._status = status
        content_type = headers.get("content-type", "")
        verdict = classify_response(status, content_type, can_refresh=self._can_refresh)
        if verdict is Verdict.OPEN:
            self._opened(headers)
        elif verdict in {Verdict.REFRESH, Verdict.RETRY}:
            self._retry(verdict, headers)
        elif verdict is Verdict.FINISHED:
            self._finish("no_content")
        elif verdict is Verdict.NOT_AN_EVENT_STREAM:
            self.give_up()
            raise NotAnEventStream(escape_text(content_type))
        return verdict

    def refused(self, reason: str, body: bytes) -> StreamRefused:
        """Finish the stream and return the error for the server's rejection."""
        self.give_up()
        return StreamRefused(self._status, *refusal(reason, body))

    def give_up(self) -> None:
        """Finish the stream after a permanent failure."""
        self._finish("refused")

    def feed(self, chunk: bytes) -> None:
        """Complete `Step.READ` with received bytes.

        Raises:
            SseLimitExceeded: a frame is too large; the stream is finished.
            StreamUnavailable: the first frame is a rejection and no attempts remain.
        """
        self._bytes += len(chunk)
        frames = self._decode(chunk)
        if frames and not self._admitted:
            problem = parse_rejection_frame(frames[0])
            if problem is not None:
                asked = self._decoder.retry
                self._unavailable(problem, None if asked is None else retry_seconds(asked))
                return
            self._admit()
        self._pending += frames
        self._take_retry()

    def ended(self) -> None:
        """Complete `Step.READ` at the normal end of the response.

        Raises:
            SseLimitExceeded: the last chunk had an oversized frame after valid ones.
        """
        self._disconnected("the stream ended")

    def failed(self, problem: str) -> None:
        """Report a connection error or timeout in the current step.

        Raises:
            SseLimitExceeded: as in `ended`.
            StreamUnavailable: this was the last attempt to open the stream.
        """
        if self.step is Step.READ:
            self._disconnected(problem)
        else:
            self._unavailable(problem, None)

    def waited(self) -> None:
        """Complete `Step.WAIT`."""
        self._begin()

    # State transitions.

    @property
    def _can_refresh(self) -> bool:
        return self._refreshable and not self._refreshed

    def _begin(self) -> None:
        if self._token is None and self._refreshable:
            self.step = Step.TOKEN
        else:
            self.step = Step.PREFLIGHT if self._needs_preflight else Step.OPEN

    def _opened(self, headers: Mapping[str, str]) -> None:
        self._epoch = parse_epoch(headers.get("tidegate-epoch"))
        self._start = self._read_cursor(headers.get("last-event-id", ""), self._epoch)
        self._finite = "content-length" in headers
        self._decoder = Decoder(
            last_event_id=_NO_ID,
            max_line_bytes=self._max_event_bytes,
            max_event_bytes=self._max_event_bytes,
        )
        self._admitted = False
        self.step = Step.READ
        # A stream id or cursor proves admission. Without one, the response may be a rejection sent
        # as a 200 stream for browsers, and the first frame decides.
        if self._plain or self._start is not None or "tidegate-stream-id" in headers:
            self._admit()

    def _admit(self) -> None:
        self._admitted = True
        self._connects += 1
        self._failures = 0
        self._refreshed = False
        self._reconnect.opened()
        if self._reconnect.cursor is None and self._start is not None:
            # Adopt the starting cursor, so a disconnect before the first event loses nothing.
            self._reconnect.moved(self._start)
        self._take_retry()
        _log.debug("open: %s", redact_url(self._target.events))
        report(self._on_state, StreamState("open"))

    def _take_retry(self) -> None:
        if self._admitted and self._decoder.retry is not None:
            self._reconnect.asked(self._decoder.retry)

    def _decode(self, chunk: bytes) -> list[ServerSentEvent]:
        try:
            return self._decoder.feed(chunk)
        except SseLimitExceeded:
            self._finish("limit")
            raise

    def _retry(self, verdict: Verdict, headers: Mapping[str, str]) -> None:
        if verdict is Verdict.REFRESH:
            self._refreshed = True
            self._token = None
            self._begin()
            return
        after = retry_after(headers.get("retry-after"), self._now())
        self._unavailable(f"status {self._status}", after)

    def _unavailable(self, problem: str, after: float | None) -> None:
        self._refreshed = False  # the new token can expire during the outage
        self._failures += 1
        if self._max_attempts is not None and self._failures >= self._max_attempts:
            self._problem = problem
            self._finish("unavailable")
            raise StreamUnavailable(self._failures, problem)
        self._wait(problem, after)

    def _disconnected(self, problem: str) -> None:
        if not self._admitted:
            self._admit()  # an empty response is not a rejection
        # A chunk is read only after all earlier frames were delivered. The decoder can still hold
        # an id without data, or an oversized frame that would recur after a reconnect.
        cursor = self._read_cursor(self._decoder.last_event_id, self._epoch)
        if cursor is not None:
            self._reconnect.moved(cursor)
        elif self._plain and not self._decoder.last_event_id:
            self._reconnect.restarted(None)  # an empty id clears the cursor, as in EventSource
        if self._session_closed:
            self._finish("session_closed")
        else:
            self._decode(b"")
            self._wait(problem, None)

    def _wait(self, problem: str, after: float | None) -> None:
        self._decoder = Decoder()
        self._problem = problem
        self._retries += 1
        self.delay = self._reconnect.delay(self._random, after)
        self.step = Step.WAIT
        # Warn once per outage. The end of a response is routine.
        level = logging.WARNING if self._failures == 1 else logging.INFO
        url = redact_url(self._target.events)
        attempt = self._reconnect.attempt
        what = (url, problem, self.delay)
        # `stream_phase` lets a program that displays the state filter out this record.
        _log.log(level, "%s: %s; retrying in %.1f s", *what, extra={"stream_phase": "waiting"})
        report(self._on_state, StreamState("waiting", attempt, self.delay, problem))

    def _finish(self, reason: EndReason) -> None:
        self.step = Step.DONE
        self.end_reason = reason
        report(self._on_state, StreamState("finished", cause=reason))

    def _require_all_channels(self, event: StreamEvent) -> None:
        denied = parse_denied_channels(event)
        if denied:
            self._pending.clear()
            self.give_up()
            raise ChannelsDenied(denied)

    def _linked(self, chains: Chains, event: StreamEvent) -> bool:
        """Check continuity. Return ``False`` for a duplicate event."""
        try:
            return chains.take(event)
        except ChainBroken as broken:
            self._pending.clear()
            self._wait(f"events of {escape_text(broken.channel)} are missing", None)
            raise

    def _acknowledge(self) -> None:
        if self._unacked_cursor is not None:
            self._reconnect.moved(self._unacked_cursor)
            self._unacked_cursor = None
        if self._unacked_resync:
            self._unacked_resync = False
            self._reconnect.resynced()

    def _read(self, frame: ServerSentEvent, cursor: Cursor | None) -> StreamEvent | None:
        if self._plain:
            return plain_frame(frame, cursor)
        try:
            return self._names.restore(parse_frame(frame, cursor))
        except MalformedFrame as error:
            self._malformed += 1
            if self._malformed == 1:
                _log.warning(
                    "%s: skipped a malformed frame, %s: %s (further ones are only counted; "
                    "use plain=True for a stream that is not from Tidegate)",
                    redact_url(self._target.events),
                    error,
                    ascii(frame.data[:_PREVIEW_CHARS]),
                )
            return None


def _check_limits(**limits: int | None) -> None:
    for name, value in limits.items():
        if value is not None and (isinstance(value, bool) or not isinstance(value, int)):
            raise TypeError(f"{name} must be an int, not {type(value).__name__}")
        if value is not None and value < 1:
            raise ValueError(f"{name} must be at least 1, not {value}")


def _target(url: str, selection: Selection | None, plain: bool) -> Target:
    target = Target.read(url)
    if selection is None and (plain or target.channels is None):
        return target
    return Target.of_channels(url, selection or Selection())


def negotiated_max_queued(max_queued: int, status: int, body: bytes) -> int | None:
    """Return `max_queued` if the server supports it; otherwise log a warning and return ``None``.

    The expected body is ``{"features": […], "limits": {"maxQueued": [low, high]}}``.

    Raises:
        ValueError: `max_queued` is outside the server's range.
    """
    payload = _json(body) if status == 200 else None
    features = _get(payload, "features")
    limits = _get(payload, "limits")
    if not isinstance(features, list) or _MAX_QUEUED_FEATURE not in features:
        why = (
            f"the server does not list {_MAX_QUEUED_FEATURE} among its capabilities "
            f"(status {status})"
        )
    else:
        match _get(limits, "maxQueued"):
            case [int(low), int(high)]:
                if not low <= max_queued <= high:
                    raise ValueError(
                        f"max_queued must be {low} to {high} on this server, not {max_queued}"
                    )
                return max_queued
            case _:
                why = "the server advertises no limits for it"
    _log.warning("max_queued=%d is not sent: %s", max_queued, why)
    return None


def _json(body: bytes) -> object:
    try:
        return msgspec.json.decode(body)
    except msgspec.MsgspecError, ValueError, RecursionError:
        return None


def _get(value: object, key: str) -> Any:
    return value.get(key) if isinstance(value, dict) else None


class BaseStream:
    """Read-only properties shared by the async and sync streams."""

    def __init__(self, core: StreamCore) -> None:
        self._core = core
        self._entered = False

    @property
    def cursor(self) -> str | None:
        """Resumes the stream after the last handled event; ``None`` means live events only."""
        cursor = self._core.cursor
        return None if cursor is None else cursor.text

    @property
    def epoch(self) -> str | None:
        """The cursor's epoch, if known. Store it together with the cursor."""
        cursor = self._core.cursor
        return None if cursor is None else cursor.epoch

    @property
    def channels(self) -> tuple[str, ...]:
        """The stream's channel names; empty for a session."""
        return self._core.channels

    @property
    def entered(self) -> bool:
        """Whether the context was entered."""
        return self._entered

    @property
    def end_reason(self) -> EndReason | None:
        """Why the stream ended permanently, or ``None`` if it is still active."""
        return self._core.end_reason

    def statistics(self) -> StreamStatistics:
        """Return a snapshot of the counters."""
        return self._core.statistics()
