"""The read loop of one subscription, on the durable pull consumer of its group and pattern."""

from __future__ import annotations

import asyncio
import logging
import re
import secrets
from contextlib import suppress
from datetime import UTC, datetime
from operator import attrgetter
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

import msgspec

from tidegate.backends.jetstream import ApiError, digest, expire_after, map_concurrently
from tidegate.backends.nats import Outgoing
from tidegate.errors import BrokerUnavailable, UnknownPayload
from tidegate.events.codec import decode
from tidegate.events.consumer import Consumer, Message
from tidegate.events.dlq import describe_error
from tidegate.events.dlq_admin import DeadLetter
from tidegate.events.patterns import Pattern
from tidegate.events.transports.jetstream.dead_letters import store_letter
from tidegate.events.transports.jetstream.ordering import Delivery, KeyOrder
from tidegate.events.transports.jetstream.store import ONLY_FOR, read_floor, translate_errors

if TYPE_CHECKING:
    from collections import Counter

    from tidegate.backends.nats import Incoming
    from tidegate.config.events import JetStreamTransportConfig
    from tidegate.events.envelope import Envelope
    from tidegate.events.transports.base import Deliver, Frame, SubscriptionSpec
    from tidegate.events.transports.jetstream.store import Store

__all__ = ["Subscription"]

_LOG: Final = logging.getLogger("tidegate.events")
_NO_CONSUMER: Final = 10014
_CONSUMER_EXISTS: Final = 10148
_MAX_PENDING: Final = 8192
_MAX_WAITING_BYTES: Final = 16 * 1024 * 1024
_PULL_SECONDS: Final = 1.0
_REFRESH_SECONDS: Final = 2.0
_RECHECK_SECONDS: Final = 0.1
_ERROR_PAUSE: Final = 0.25
_ATTEMPTS_TTL: Final = 86_400.0


class Subscription:
    """Feeds a `Consumer`, and is the `MessageSource` of its messages."""

    def __init__(
        self,
        store: Store,
        config: JetStreamTransportConfig,
        spec: SubscriptionSpec,
        deliver: Deliver,
        outcomes: Counter[str],
    ) -> None:
        self._wakeup = asyncio.Event()
        self.consumer = Consumer(
            spec,
            deliver,
            handler_timeout=config.handler_timeout,
            outcomes=outcomes,
            wake=self._wakeup.set,
        )
        self._store = store
        self._connection = store.connection
        self._config = config
        self._group = spec.group or ""
        self._pattern = Pattern(spec.pattern)
        identity = f"{self._group} {spec.pattern}"
        self._name = f"{re.sub(r'[^A-Za-z0-9-]', '_', identity)[:48]}_{digest(identity)[:12]}"
        self._inbox = f"{store.connection.inbox}.pull.{secrets.token_hex(6)}"
        self._announcements = f"{store.connection.url.prefix}.acked.{self._name}"
        self._order = KeyOrder(store.events)
        self._held: dict[bytes, Delivery] = {}
        self._waiting: dict[bytes, Delivery] = {}  # held and not yet submitted
        self._acks: list[bytes] = []
        self._waiting_bytes = self._requested = 0
        self._pulled_at = self._refreshed_at = 0.0
        self._ack_wait = config.claim_idle
        self._stream_created = self._instance = ""
        self._leaving = False

    async def join(self) -> None:
        """Create the durable consumer if it is new, and apply ``claim_idle``."""
        config = (await self._refresh())["config"]
        if config["ack_wait"] != (ack_wait := round(self._config.claim_idle * 1e9)):
            await self._configure("update", config | {"ack_wait": ack_wait})
            self._ack_wait = self._config.claim_idle

    async def unsubscribe(self) -> None:
        """Start no more handler calls. `run` returns once the running ones have finished."""
        self.consumer.close()

    def leave(self) -> None:
        """Make `run` return without waiting for handlers."""
        self._leaving = True
        self.consumer.close()

    async def run(self) -> None:
        """Read until the subscription ends, then release what was not handled."""
        consumer, connection = self.consumer, self._connection
        await connection.subscribe(self._inbox, self._on_message)
        await connection.subscribe(self._announcements, self._on_announcement, self._inbox)
        heartbeat = connection.spawn(self._report_progress())
        while not self._leaving and (consumer.busy or not consumer.dispatcher.closed):
            self._wakeup.clear()
            try:
                await self._step()
            except Exception as error:  # noqa: BLE001 - a subscription outlives every failure
                consumer.warn(error)
                await asyncio.sleep(_ERROR_PAUSE)
            # Queued events can turn out to be behind a busy key, which creates demand silently.
            await asyncio.sleep(0)
            with suppress(TimeoutError):
                async with asyncio.timeout(_RECHECK_SECONDS if self._held else _PULL_SECONDS):
                    await self._wakeup.wait()
        heartbeat.cancel()
        await self._release()

    def ack(self, message_id: bytes) -> None:
        """Acknowledge a message in the read loop's next step."""
        self._acks.append(message_id)
        self._wakeup.set()

    async def record_attempt(self, message_id: bytes, attempt: int) -> None:
        """Store the attempt where it survives this process."""
        key, ttl = self._build_attempt_key(message_id), expire_after(_ATTEMPTS_TTL)
        with translate_errors():
            await self._send_acks()
            await self._store.attempts.write(Outgoing(key, b"%d" % attempt, ttl))

    async def dead_letter(
        self, message_id: bytes, error: str, attempts: int, notification: Frame | None
    ) -> None:
        """Store the letter, publish its notification, and only then acknowledge."""
        store, delivery = self._store, self._held[message_id]
        envelope = delivery.envelope
        letter = DeadLetter(
            id=f"{self._name}.{message_id.decode()}",
            kind="malformed" if envelope is None else "handler",
            type=store.parse_type(delivery.subject),
            event_id=None if envelope is None else envelope.id,
            key=None if envelope is None else envelope.key,
            group=self._group,
            attempts=attempts,
            error=error,
            time=datetime.now(UTC),
        )
        with translate_errors():
            await store_letter(store, letter, delivery.data or b"")
            if notification is not None:
                message = store.build_message(notification, letter.id)
                if len(message.data) <= self._connection.max_data:
                    await store.events.write(message)
        self.ack(message_id)

    def _build_attempt_key(self, message_id: bytes) -> str:
        return f"{self._store.attempts.root}.{self._name}.{message_id.decode()}"

    async def _step(self) -> None:
        await self._send_acks()
        if self.consumer.dispatcher.closed:
            return
        await self._submit_ready()
        interval = _RECHECK_SECONDS if self._waiting else _REFRESH_SECONDS
        if monotonic() > self._refreshed_at + interval:
            await self._refresh()
            self._wakeup.set()
        await self._pull()

    async def _pull(self) -> None:
        demand, elapsed = self.consumer.demand(), monotonic() - self._pulled_at
        if not demand or (self._requested > 0 and elapsed < 2 * _PULL_SECONDS):
            return
        # Blocked workers keep pulling slowly: the message they wait for may need redelivery.
        if len(self._waiting) >= demand and elapsed < _RECHECK_SECONDS:
            return
        size = max(_MAX_WAITING_BYTES // 4, 2 * self._connection.max_data)
        request = {"batch": demand, "max_bytes": size, "expires": round(_PULL_SECONDS * 1e9)}
        subject = f"$JS.API.CONSUMER.MSG.NEXT.{self._store.events.name}.{self._name}"
        await self._connection.send(Outgoing(subject, msgspec.json.encode(request)), self._inbox)
        self._requested, self._pulled_at = demand, monotonic()

    async def _on_message(self, message: Incoming) -> None:
        self._wakeup.set()
        if not message.reply:
            if message.status == 408 or b"MaxBytes" in message.headers:  # the pull has ended
                self._requested = 0
            elif b"Batch Completed" not in message.headers:  # deleted, or a new leader
                self._refreshed_at = 0.0
            return
        self._requested -= 1
        tokens, reply = bytes(message.reply).split(b"."), message.reply.decode()
        count, seq, serial, stamp = map(int, tokens[4:8] if len(tokens) == 9 else tokens[6:10])
        after = self._order.receive(seq, serial, redelivered=count > 1)
        message_id, subject = b"%d-%d" % (seq, stamp), message.subject.decode(errors="replace")
        only_for = message.header(ONLY_FOR.encode())
        if message_id in self._held:
            self._held[message_id].reply = reply
        elif not self._pattern.matches(self._store.parse_type(subject)) or (
            only_for and only_for != digest(self._group).encode()
        ):
            await self._connection.send(Outgoing(reply))
        else:
            data = message.data if self._waiting_bytes < _MAX_WAITING_BYTES else None
            self._waiting_bytes += len(data or b"")
            after = 0 if subject.startswith(self._store.unkeyed_prefix) else after
            delivery = Delivery(message_id, seq, after, subject, reply, data, count > 1)
            self._held[message_id] = self._waiting[message_id] = delivery

    async def _on_announcement(self, message: Incoming) -> None:
        instance, acked = msgspec.json.decode(message.data, type=tuple[str, dict[str, int]])
        if instance == self._instance:
            for subject, seq in acked.items():
                self._order.mark_passed(subject, seq)
        if self._waiting:
            self._wakeup.set()

    async def _submit_ready(self) -> None:
        blocked: set[str] = set()
        unknown = []
        for delivery in sorted(self._waiting.values(), key=attrgetter("seq")):
            if min(self.consumer.free_messages, self.consumer.free_bytes) <= 0:
                break
            ready = delivery.subject not in blocked and self._order.check(delivery)
            if ready:
                await self._submit(delivery)
            else:
                blocked.add(delivery.subject)
            if ready is None:
                unknown.append(delivery)
        if unknown:
            await map_concurrently(self._order.look_up, unknown)
            self._wakeup.set()

    async def _submit(self, delivery: Delivery) -> None:
        store, attempts = self._store, 0
        if delivery.data is None and (found := await store.events.get(seq=delivery.seq)):
            delivery.data = found.data
            self._waiting_bytes += len(found.data)
        if delivery.redelivered:
            found = await store.attempts.get(last_by_subj=self._build_attempt_key(delivery.id))
            attempts = int(found.data) if found else 0
        data = delivery.data or b""
        try:
            delivery.envelope = _decode(data, store.parse_type(delivery.subject))
        except UnknownPayload as error:
            problem = describe_error(error)
            await self.dead_letter(delivery.id, problem, 0, None)
            self.consumer.outcomes["quarantined"] += 1
            _LOG.error("Quarantined message %d of %s: %s", delivery.seq, store.events.name, problem)
        else:
            message = Message(
                self, delivery.id, len(data), attempts, reclaimed=delivery.redelivered
            )
            self.consumer.submit(delivery.envelope, message)
        self._order.mark_passed(delivery.subject, delivery.seq)
        self._waiting_bytes -= len(data)
        del self._waiting[delivery.id]

    async def _send_acks(self) -> None:
        acked: dict[str, int] = {}
        while self._acks:
            await self._connection.send(Outgoing(self._held[self._acks[0]].reply))
            delivery = self._held.pop(self._acks.pop(0))
            if delivery.envelope is not None and delivery.envelope.key:
                acked[delivery.subject] = delivery.seq
        if acked:
            data = msgspec.json.encode((self._instance, acked))
            await self._connection.send(Outgoing(self._announcements, data))
        if not self._held:
            self._order.mark_idle()

    async def _report_progress(self) -> None:
        while True:
            await asyncio.sleep(self._ack_wait / 4)
            with suppress(BrokerUnavailable):
                await self._respond_to_all(b"+WPI")

    async def _respond_to_all(self, response: bytes) -> None:
        for delivery in sorted(self._held.values(), key=attrgetter("seq")):
            await self._connection.send(Outgoing(delivery.reply, response))

    async def _release(self) -> None:
        await self._connection.unsubscribe(self._announcements, self._inbox)
        try:
            await self._connection.drain(self._inbox)
            await self._send_acks()
            await self._respond_to_all(b"-NAK")
            await self._connection.ping()
        except BrokerUnavailable as error:
            _LOG.warning("Events of %s stay pending until claim_idle. %s", self._name, error)

    async def _refresh(self) -> Any:
        """Read the consumer's floor. Create the consumer if it is new or was deleted."""
        events = self._store.events
        try:
            info = await events.api("CONSUMER.INFO", self._name)
        except ApiError as error:
            if error.number != _NO_CONSUMER:
                raise
            info = await self._create()
        instance = info["config"]["metadata"].get("instance", "")
        if instance != self._instance:
            self._stream_created = (await events.api("STREAM.INFO"))["created"]
            self._instance, self._order, self._requested = instance, KeyOrder(events), 0
        self._order.set_floor(read_floor(info))
        self._ack_wait, self._refreshed_at = info["config"]["ack_wait"] / 1e9, monotonic()
        return info

    async def _create(self) -> Any:
        stream = await self._store.events.api("STREAM.INFO")
        last, floor = stream["state"]["last_seq"], self._order.floor
        if not self._stream_created and self._config.start_id == "$":
            floor = last
        elif stream["created"] != self._stream_created or floor > last:
            floor = 0
        metadata = {"group": self._group, "pattern": self._pattern.text}
        config = {
            "durable_name": self._name,
            "filter_subject": self._store.build_filter(self._pattern.text),
            "deliver_policy": "by_start_sequence",
            "opt_start_seq": floor + 1,
            "ack_policy": "explicit",
            "ack_wait": round(self._config.claim_idle * 1e9),
            "max_ack_pending": _MAX_PENDING,
            "metadata": metadata | {"instance": secrets.token_hex(8)},
        }
        try:
            return await self._configure("create", config)
        except ApiError as error:
            if error.number != _CONSUMER_EXISTS:
                raise
            return await self._store.events.api("CONSUMER.INFO", self._name)

    async def _configure(self, action: str, config: dict[str, Any]) -> Any:
        events = self._store.events
        return await events.api(
            "CONSUMER.CREATE", self._name, stream_name=events.name, config=config, action=action
        )


def _decode(data: bytes, event_type: str) -> Envelope:
    envelope = decode(data)
    if envelope.type != event_type:
        raise UnknownPayload(event_type, f"the message has the type {envelope.type!a:.130}")
    return envelope
