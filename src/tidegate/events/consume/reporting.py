"""Reports failures: the last to the error sink, and those that will be retried to the log."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from msgspec import Raw
from msgspec.structs import replace

from tidegate._internal.throttle import Throttle
from tidegate.events.consume.handler_subscription import decode_event
from tidegate.events.consume.handlers import is_async
from tidegate.events.dlq import describe_error
from tidegate.events.model.declaration import RawEvent
from tidegate.events.model.envelope import Envelope

if TYPE_CHECKING:
    from tidegate.events.transports.base import Frame


ErrorSink = Callable[[BaseException, Envelope], None]
"""Called for each accepted event that will not be handled. Must not block or raise.

Causes include a permanent handler failure and a shutdown timeout. The envelope's payload is the
event.
"""

_LOG: Final = logging.getLogger("tidegate.events")
_WARNING_INTERVAL: Final = 30.0


class Reporter:
    """Passes failed frames to an `ErrorSink`, and logs errors that the sink raises.

    Raises:
        TypeError: the sink is an ``async def``.
    """

    def __init__(self, sink: ErrorSink) -> None:
        if is_async(sink):
            raise TypeError(
                "error_sink cannot be async: pass a plain function, which can put its "
                "arguments on a queue"
            )
        self._sink = sink

    def __call__(self, error: BaseException, frame: Frame) -> None:
        """Report a frame that will not be handled."""
        # The sink gets a private copy, because other subscriptions may still hold the event.
        envelope = replace(frame.envelope, headers=frame.envelope.headers.copy())
        # Decode from the body, because the publisher may have mutated the original object.
        try:
            event = decode_event(frame)
        except Exception:  # noqa: BLE001 - the failure must still be reported
            event = RawEvent(envelope.type, Raw(frame.body))
        try:
            self._sink(error, replace(envelope, payload=event))
        except KeyboardInterrupt, SystemExit:
            raise
        except BaseException:  # noqa: BLE001 - must not interrupt delivery
            _LOG.exception("the error sink failed on %s %s", envelope.type, envelope.id)


class RetryLog:
    """Warns of one subscription's failures that will be retried, at most twice a minute.

    The error is redacted and has no traceback, because an application's error sink may exist to
    keep secrets out of its logs.
    """

    def __init__(self, handler: str) -> None:
        self._handler = handler
        self._warnings = Throttle(_WARNING_INTERVAL)
        self._suppressed = 0  # the failures since the last warning

    def __call__(self, error: BaseException, frame: Frame, attempt: int, delay: float) -> None:
        """Log or count a failed attempt."""
        if not self._warnings.allow():
            self._suppressed += 1
            return
        problem = describe_error(error)
        if self._suppressed:
            problem += f" ({self._suppressed} earlier failures were not logged)"
        self._suppressed = 0
        _LOG.warning(
            "Handler %s failed on %s %s (attempt %d), and retries in %.1f s: %s",
            self._handler,
            frame.envelope.type,
            frame.envelope.id,
            attempt,
            delay,
            problem,
        )


def log_error(error: BaseException, envelope: Envelope) -> None:
    """The default error sink: log at level ERROR."""
    _LOG.error("%s %s was not handled: %s", envelope.type, envelope.id, error, exc_info=error)
