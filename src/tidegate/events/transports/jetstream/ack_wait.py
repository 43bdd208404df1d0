"""Applies ``claim_idle`` to a durable consumer without taking events from its other workers.

The server applies a new ``ack_wait`` at once, also to the messages that workers hold. A worker
therefore announces a shorter one first, so that the others renew their messages in time.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec

from tidegate._internal.clock import monotonic
from tidegate.backends.nats.connection import Outgoing
from tidegate.errors import BrokerUnavailable
from tidegate.events.transports.jetstream.survey_messages import AckWaitNotice

if TYPE_CHECKING:
    from tidegate.events.transports.jetstream.store import JetStreamStore


_PROBE_TIMEOUT: Final = 0.1
_NOTICE_SECONDS: Final = 2.0
_NOTICE_LIFETIME: Final = 10.0
_RENEWALS_PER_WAIT: Final = 4


class AckWait:
    """One worker's view of the time after which the server redelivers a message."""

    def __init__(self, store: JetStreamStore, consumer: str, claim_idle: float) -> None:
        self._store = store
        self._consumer = consumer
        self._claim_idle = float(claim_idle)
        self._wanted = round(claim_idle * 1e9)  # in the server's unit
        self._seconds = claim_idle  # the server's value, or a shorter one that was announced
        self._notice_until = 0.0  # until then, the server's value may be about to fall
        self._shortened = asyncio.Event()
        self._is_postponed = False  # `apply` has left the change to `lower`

    async def apply(self, config: dict[str, Any]) -> None:
        """Update the consumer's ``config`` now, unless that could harm another worker."""
        if config["ack_wait"] > self._wanted:
            self._is_postponed = await self._store.has_workers(self._consumer, _PROBE_TIMEOUT)
        if config["ack_wait"] != self._wanted and not self._is_postponed:
            await self._update(config)

    async def lower(self) -> None:
        """Make the change that `apply` has postponed, after announcing it."""
        store = self._store
        while self._is_postponed:
            try:
                info = await store.read_consumer(self._consumer)
                if info is None or info["config"]["ack_wait"] <= self._wanted:
                    return
                await self._announce(info["config"]["metadata"].get("instance", ""))
                # The consumer may have been re-created during the notice.
                if info := await store.read_consumer(self._consumer):
                    await self._update(info["config"])
            except BrokerUnavailable:  # the read loop reports the outage
                await asyncio.sleep(_NOTICE_SECONDS)
            else:
                return

    def note_server_value(self, seconds: float) -> None:
        """Follow the consumer's current ``ack_wait``."""
        if seconds < self._seconds:
            self._shortened.set()
        elif monotonic() < self._notice_until:
            return
        self._seconds = seconds

    def note_notice(self, notice: AckWaitNotice) -> None:
        """Follow a worker's notice."""
        self._notice_until = monotonic() + _NOTICE_LIFETIME
        self.note_server_value(notice.seconds)

    async def wait_for_renewal(self) -> None:
        """Return when the held messages have to be renewed."""
        with suppress(TimeoutError):
            async with asyncio.timeout(self._seconds / _RENEWALS_PER_WAIT):
                await self._shortened.wait()
        self._shortened.clear()

    async def _announce(self, instance: str) -> None:
        connection = self._store.connection
        notice = msgspec.msgpack.encode(AckWaitNotice(instance, self._claim_idle))
        await connection.send(Outgoing(self._store.build_survey_subject(self._consumer), notice))
        await connection.ping()  # the others' time starts once the server has the notice
        await asyncio.sleep(_NOTICE_SECONDS)

    async def _update(self, config: dict[str, Any]) -> None:
        await self._store.configure_consumer("update", config | {"ack_wait": self._wanted})
        self.note_server_value(self._claim_idle)
