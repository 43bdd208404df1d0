"""Marks the events that an open page causes, so that a loop of refreshes slows down.

======================================  ==============  ======================
The event is published during           Its mark        Pages and ``follow``
======================================  ==============  ======================
A refresh                               `FIRST_ORDER`   load again
A refresh that only such events caused  `SECOND_ORDER`  load after a pause
A poll, or the opening of a stream      `SECOND_ORDER`  load after a pause
======================================  ==============  ======================

The pause grows while such events continue; see js/src/client/loops.ts. With a single mark, it would
also delay a read receipt that a refresh writes. The mark travels like that of `reauthorization`. It
never keeps an event from a handler or a stream.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from tidegate._internal.clock import monotonic
from tidegate.gateway.publish.reauthorization import REAUTHORIZE, REQUEST_ID, Arrival

if TYPE_CHECKING:
    from tidegate.gateway.publish.publishing import Publishable

SIDE_EFFECT: Final = "tidegate-side-effect"
"""The name of the header, and the key in ``_meta``."""

FIRST_ORDER: Final = 1
SECOND_ORDER: Final = 2

_LOG: Final = logging.getLogger("tidegate.live")
_MAX_LOGGED: Final = 1000
_MAX_SERIES: Final = 10_000
_LOOP_ATTEMPTS: Final = 4
_IGNORE_ADVICE: Final = (
    "If the write is bookkeeping, such as a visit counter or a time of last activity, add its "
    "columns to the model's ignore=[...], or make it inside suppress()."
)


@dataclass(slots=True)
class Origin:
    """The request that is running.

    Attributes:
        mark: that of its events, or 0. The request's hook clears it at the end, because a task
            that the request has started keeps a copy of the context.
        route: its URL pattern, if the mark is `SECOND_ORDER`.
        is_stream: it is a poll, or opens a stream.
        reauthorizing_type: that of its latest event with ``reauthorize``.
        arrival: set by a hook that runs before the application's middleware.
    """

    mark: int = 0
    route: str = ""
    is_stream: bool = False
    reauthorizing_type: str = ""
    arrival: Arrival | None = None


class _ThreadOrigin(threading.local):
    origin: Origin | None = None


context_origin: Final[ContextVar[Origin | None]] = ContextVar("tidegate origin", default=None)
thread_origin: Final = _ThreadOrigin()
"""For Django under ASGI, where a signal's receiver shares the view's thread, but no context."""

_logged: Final[set[tuple[str, bool]]] = set()


def find_origin() -> Origin | None:
    """Return the caller's request, if a hook has seen it."""
    return thread_origin.origin or context_origin.get()


def choose_mark(event_type: str, *, reauthorize: bool) -> int:
    """Return the mark of an event that the caller publishes, or 0. Logs a loop once per route."""
    origin = find_origin()
    if origin is None:
        return 0
    if reauthorize:
        origin.reauthorizing_type = event_type
    if origin.mark == SECOND_ORDER:
        log_loop(origin, event_type, reauthorize=reauthorize)
    return origin.mark


def choose_request_id() -> str:
    """Return the `REQUEST_ID` of a reauthorizing event that the caller publishes, or ``""``."""
    origin = find_origin()
    if origin is None or origin.arrival is None:
        return ""
    return origin.arrival.claim_event()


def add_mark(event: Publishable) -> Publishable:
    """Apply `choose_mark` and `choose_request_id` to an event that bypasses the outbox."""
    meta = {} if event.meta is None else event.meta
    is_valid = isinstance(meta, Mapping)
    if not is_valid:
        return event  # encoding it reports that
    added: dict[str, object] = {}
    if mark := choose_mark(event.type, reauthorize=REAUTHORIZE in meta):
        added[SIDE_EFFECT] = mark
    if REAUTHORIZE in meta and (request_id := choose_request_id()):
        added[REQUEST_ID] = request_id
    return replace(event, meta={**meta, **added}) if added else event


class _Series(NamedTuple):
    attempts: int = 0
    ended_at: float = 0.0


class ReconnectLoops:
    """Warns once about streams that keep ending as they open.

    A write outside its request's context has no `Origin`, so `log_loop` does not see it. It also
    looks like a removal by another request, and must end the stream.
    """

    def __init__(self) -> None:
        self._series: dict[int, _Series] = {}  # by the channels' hash, until such a stream opens
        self._has_warned = False

    def note_attempt(self, channels: list[str], arrival: Arrival, *, is_outdated: bool) -> None:
        """Record whether a request's authorization was outdated when it had subscribed."""
        key = hash(frozenset(channels))
        series = self._series.pop(key, _Series())
        if not is_outdated or self._has_warned:
            return
        # An event with the request's id should not have ended it, so such a request still counts.
        if (origin := find_origin()) and origin.reauthorizing_type and not arrival.request_id:
            return  # its login has published, and `log_loop` has named the event
        if arrival.at > series.ended_at:  # a crowd that one event has ended counts once
            series = _Series(series.attempts + 1, monotonic())
        if len(self._series) >= _MAX_SERIES:
            self._series.clear()
        self._series[key] = series
        if series.attempts == _LOOP_ATTEMPTS:
            self._has_warned = True
            _LOG.warning(
                "A stream of %.200r ended as it opened, %d times in a row. If your middleware "
                "publishes with reauthorize on every request, every attempt ends that way. %s "
                "During an upgrade, also upgrade all relays. Logged only once.",
                channels,
                series.attempts,
                _IGNORE_ADVICE,
            )


def read_mark(headers: Mapping[str, str]) -> int:
    """Return the mark in an envelope's headers, or 0."""
    return {"1": FIRST_ORDER, "2": SECOND_ORDER}.get(headers.get(SIDE_EFFECT, ""), 0)


def log_loop(origin: Origin, event_type: str, *, reauthorize: bool) -> None:
    """Explain an event that can cause a loop, once per route."""
    ends_streams = origin.is_stream and reauthorize
    if (origin.route, ends_streams) in _logged or len(_logged) >= _MAX_LOGGED:
        return
    _logged.add((origin.route, ends_streams))
    if ends_streams:
        problem = (
            "Opening a stream at %s published %s with reauthorize. That ends the streams of its "
            "channel, so a client that follows the channel reconnects for ever."
        )
    elif origin.is_stream:
        problem = (
            "A poll or the opening of a stream at %s published %s. Pages show such events after "
            "a pause that grows to 5 minutes, because each poll could cause a refresh."
        )
    else:
        problem = (
            "A refresh of %s published %s, and another refresh had caused it. Pages show such "
            "events after a pause that grows to 5 minutes, because they could refresh each other "
            "for ever."
        )
    _LOG.warning("%s %s Logged only once.", problem % (origin.route, event_type), _IGNORE_ADVICE)
