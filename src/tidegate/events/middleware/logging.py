"""Middleware that logs each publish and each handled event."""

from __future__ import annotations

import logging
import time
from typing import TYPE_CHECKING, Final

from tidegate.events.middleware.base import Middleware

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.events.middleware.base import Answers, Delivery, Handle, Send
    from tidegate.events.transports.base import Frame


_LOG: Final = logging.getLogger("tidegate.events")


class Logging(Middleware):
    """Logs what was published and handled at level INFO, and what failed at level WARNING.

    Payloads and headers are not logged.
    """

    order = -25

    async def around_send(self, transport: str, frames: Sequence[Frame], send: Send) -> Answers:
        """Log the transport's results."""
        try:
            answers = await send(frames)
        except Exception as error:
            _LOG.warning("%s did not accept %d events: %r", transport, len(frames), error)
            raise
        for frame, refusal in zip(frames, answers, strict=False):
            envelope = frame.envelope
            if refusal is None:
                _LOG.info("published %s %s to %s", envelope.type, envelope.id, transport)
            else:
                _LOG.warning("%s refused %s %s: %r", transport, envelope.type, envelope.id, refusal)
        return answers

    async def around_handle(self, delivery: Delivery, handle: Handle) -> None:
        """Log the handler's outcome and duration."""
        envelope = delivery.envelope
        began = time.perf_counter()
        try:
            await handle(delivery)
        except BaseException as error:
            _LOG.warning(
                "%s failed on %s %s, attempt %d, after %.1f ms: %r",
                delivery.handler,
                envelope.type,
                envelope.id,
                delivery.attempt,
                (time.perf_counter() - began) * 1000,
                error,
            )
            raise
        _LOG.info(
            "%s handled %s %s in %.1f ms",
            delivery.handler,
            envelope.type,
            envelope.id,
            (time.perf_counter() - began) * 1000,
        )
