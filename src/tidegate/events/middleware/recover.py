"""Middleware that wraps handler exceptions in `HandlerCrashed`."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from tidegate.errors import HandlerCrashed
from tidegate.events.dlq import format_error
from tidegate.events.middleware.base import Middleware

if TYPE_CHECKING:
    from tidegate.events.middleware.base import Delivery, Handle


class Recover(Middleware):
    """Wraps handler exceptions, including `SystemExit`, in `HandlerCrashed`.

    The original exception is the ``__cause__``, which `Retry` inspects.
    """

    order = -100

    async def around_handle(self, delivery: Delivery, handle: Handle) -> None:
        """Call the handler."""
        try:
            await handle(delivery)
        except HandlerCrashed, KeyboardInterrupt, GeneratorExit:
            raise
        except asyncio.CancelledError as error:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise  # cancelled by the bus during shutdown
            # Nobody cancelled this task, so the handler raised the error itself and has failed.
            raise _crashed(delivery, error) from error
        except BaseException as error:
            raise _crashed(delivery, error) from error


def _crashed(delivery: Delivery, error: BaseException) -> HandlerCrashed:
    return HandlerCrashed(delivery.envelope.type, delivery.handler, format_error(error))
