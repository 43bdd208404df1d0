"""What a durable handler's worker and the inbox agree on."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from tidegate.events.middleware.base import Middleware
from tidegate.events.transports.base import Receipt

if TYPE_CHECKING:
    from tidegate.events.middleware.base import Delivery, Handle


class JobReceipt(Receipt):
    """Lets the inbox store a job's completion together with the next job's claim.

    No job is claimed ahead. So a call starts only once all earlier completions are stored.
    """

    __slots__ = ()

    def __init__(self) -> None:
        self.upcoming = tuple
        self.recorded = None


class MarkRecorded(Middleware):
    """Tells the worker that a call with ``tx`` has committed, so its job can be deleted later.

    It must be innermost. Other middleware can end a delivery of which the inbox has no record.
    """

    async def around_handle(self, delivery: Delivery, handle: Handle) -> None:
        """Call the handler."""
        await handle(delivery)
        if isinstance(delivery.receipt, JobReceipt):
            delivery.receipt.recorded = asyncio.get_running_loop().create_future()
            delivery.receipt.recorded.set_result(None)
