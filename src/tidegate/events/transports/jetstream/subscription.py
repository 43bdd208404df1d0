"""The read loop of one subscription, on the durable pull consumer of its group and pattern."""

from __future__ import annotations

import asyncio
import logging
import re
import secrets
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

import msgspec

from tidegate._internal.clock import monotonic
from tidegate.backends.nats.connection import Outgoing
from tidegate.backends.nats.jetstream import (
    MessageTooLarge,
    StoreFull,
    digest,
    expire_after,
    map_concurrently,
)
from tidegate.errors import BrokerUnavailable, UnknownPayload
from tidegate.events.codec import decode
from tidegate.events.consume.consumer import Message
from tidegate.events.dlq import describe_error
from tidegate.events.dlq_admin import DeadLetter
from tidegate.events.model.patterns import Pattern
from tidegate.events.transports.consumer_groups import GroupSubscription
from tidegate.events.transports.jetstream.ack_wait import AckWait
from tidegate.events.transports.jetstream.consumers import build_name
from tidegate.events.transports.jetstream.dead_letters import store_letter
from tidegate.events.transports.jetstream.held_message import HeldMessage
from tidegate.events.transports.jetstream.ordering import KeyOrder
from tidegate.events.transports.jetstream.store import ONLY_FOR, read_floor, translate_errors
from tidegate.events.transports.jetstream.survey_messages import AckWaitNotice, decode_message
from tidegate.events.transports.jetstream.surveyor import Surveyor

if TYPE_CHECKING:
    from collections import Counter

    from tidegate.backends.nats.connection import Incoming
    from tidegate.config.events import JetStreamTransportConfig
    from tidegate.events.model.envelope import Envelope
    from tidegate.events.transports.base import Deliver, Frame, SubscriptionSpec
    from tidegate.events.transports.jetstream.pattern_changes import PatternChanges
    from tidegate.events.transports.jetstream.store import JetStreamStore


_LOG: Final = logging.getLogger("tidegate.events")
_MAX_PENDING: Final = 8192
_MAX_WAITING_BYTES: Final = 16 * 1024 * 1024
_PULL_SECONDS: Final = 1.0
_REFRESH_SECONDS: Final = 2.0
_RECHECK_SECONDS: Final = 0.1
_ERROR_PAUSE: Final = 0.25
_ATTEMPTS_TTL: Final = 86_400.0


class JetStreamSubscription(GroupSubscription):
    """Feeds a `Consumer`, and is the `MessageSource` of its messages.

    Attributes:
        name: the durable consumer's name.
    """

    def __init__(
        self,
        store: JetStreamStore,
        config: JetStreamTransportConfig,
        spec: SubscriptionSpec,
        deliver: Deliver,
        outcomes: Counter[str],
        *,
        pattern_changes: PatternChanges,
    ) -> None:
        super().__init__(spec, deliver, config.handler_timeout, outcomes)
        self._store = store
        self._connection = store.connection
        self._config = config
        self._group = spec.group or ""
        self._pattern = Pattern(spec.pattern)
        self.name = build_name(self._group, spec.pattern)
        self._spec = spec
        self._pattern_changes = pattern_changes
        self._inbox = f"{store.connection.inbox}.pull.{secrets.token_hex(6)}"
        self._announcements = store.build_announcement_subject(self.name)
        self._surveys = store.build_survey_subject(self.name)
        self._advisories = f"$JS.EVENT.ADVISORY.CONSUMER.*.{store.events.name}.{self.name}"
        self._surveyor = Surveyor(
            store.connection, self._surveys, self._list_blocked, self._find_oldest_pending
        )
        self._order = KeyOrder(store.events)
        self._held: dict[bytes, HeldMessage] = {}
        self._waiting: dict[bytes, HeldMessage] = {}  # held and not yet submitted
        self._acks: list[bytes] = []
        self._waiting_bytes = self._requested = 0
        self._pulled_at = self._refreshed_at = 0.0
        self._ack_wait = AckWait(store, self.name, config.claim_idle)
        self._is_group_full = False  # the server delivers no more until some are acknowledged
        self._stream_created = self._instance = self._floor_time = ""
        self._generation = self._floor_generation = store.events.generation
        self._pull_limits: dict[str, int] = {}

    async def join(self) -> None:
        """Create the durable consumer if it is new, and apply ``claim_idle``."""
        await self._store.attempts.delete(self._store.build_idle_key(self.name))
        await self._ack_wait.apply((await self._refresh())["config"])

    async def run(self) -> None:
        """Read until the subscription ends, then release what was not handled."""
        consumer = self.consumer
        connection = self._connection
        await connection.subscribe(self._inbox, self._on_message)
        await connection.subscribe(self._announcements, self._on_announcement, self._inbox)
        await connection.subscribe(self._surveys, self._on_survey, self._inbox)
        heartbeat = connection.spawn(self._report_progress())
        lowering = connection.spawn(self._ack_wait.lower())
        while not self._leaving and (consumer.busy or not consumer.dispatcher.closed):
            self._wakeup.clear()
            try:
                await self._step()
            except Exception as error:  # noqa: BLE001 - a subscription outlives every failure
                consumer.warn(error)
                await asyncio.sleep(_ERROR_PAUSE)
            consumer.check_stall(is_source_full=self._is_group_full)
            # Queued events can turn out to be behind a busy key, which creates demand silently.
            await asyncio.sleep(0)
            with suppress(TimeoutError):
                async with asyncio.timeout(_RECHECK_SECONDS if self._held else _PULL_SECONDS):
                    await self._wakeup.wait()
        heartbeat.cancel()
        lowering.cancel()
        await self._release()

    def ack(self, message_id: bytes) -> None:
        """Acknowledge a message in the read loop's next step."""
        self._acks.append(message_id)
        self._wakeup.set()

    async def record_attempt(self, message_id: bytes, attempt: int) -> None:
        """Store the attempt where it survives this process."""
        key = self._build_attempt_key(message_id)
        ttl = expire_after(_ATTEMPTS_TTL)
        # Only handling events frees a full store.
        with translate_errors(), suppress(StoreFull):
            await self._send_acks()
            await self._store.attempts.write(Outgoing(key, b"%d" % attempt, ttl))

    async def record_retry(self, message_id: bytes, attempts: int, delay: float) -> None:
        """Store when the next attempt is due. That applies while the count is unchanged."""
        key = self._build_attempt_key(message_id)
        ttl = expire_after(_ATTEMPTS_TTL + delay)
        due = Outgoing(f"{key}.due", msgspec.json.encode((attempts, time.time() + delay)), ttl)
        with translate_errors(), suppress(StoreFull):
            await self._store.attempts.write(due)
            await self._store.attempts.write(Outgoing(key, b"%d" % attempts, ttl))

    async def dead_letter(
        self, message_id: bytes, error: str, attempts: int, notification: Frame | None
    ) -> None:
        """Store the letter, publish its notification, and only then acknowledge."""
        store = self._store
        delivery = self._held[message_id]
        envelope = delivery.envelope
        letter = DeadLetter(
            id=f"{self.name}.{message_id.decode()}",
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
                    try:
                        await store.events.write(message)
                    except (StoreFull, MessageTooLarge) as refusal:  # waiting would not help
                        _LOG.error("Stored a dead letter without its notification. %s", refusal)
        self.ack(message_id)

    def _build_attempt_key(self, message_id: bytes) -> str:
        return f"{self._store.attempts.root}.{self.name}.{message_id.decode()}"

    async def _load_attempts(self, message_id: bytes) -> tuple[int, float | None]:
        """Return the attempts so far, and the seconds left of a retry delay."""
        bucket = self._store.attempts
        key = self._build_attempt_key(message_id)
        found = await bucket.get(last_by_subj=key)
        attempts = int(found.data) if found else 0
        if attempts and (found := await bucket.get(last_by_subj=f"{key}.due")):
            failed, due = msgspec.json.decode(found.data)
            if failed == attempts:
                return attempts, due - time.time()
        return attempts, None

    async def _recover(self) -> None:
        """Forget the sequences that a restored stream may have given to other messages."""
        events = self._store.events
        generation = self._store.events.generation
        if generation == self._generation:
            return
        intact: set[int] = set()  # generations, from their newest surviving message down
        for message in sorted(self._held.values(), key=attrgetter("seq"), reverse=True):
            if not message.seq or message.generation in intact:
                continue
            found = await events.get(seq=message.seq)
            stamp = int(message.id.partition(b"-")[2])
            stored_at = datetime.fromtimestamp(0, UTC) + timedelta(microseconds=stamp // 1000)
            if found and datetime.fromisoformat(found.time) == stored_at:
                intact.add(message.generation)
            elif message.data is None:  # neither the stream nor this worker has its data
                del self._held[message.id], self._waiting[message.id]
            else:  # this worker has the only copy, so it is still handled, but not acknowledged
                message.seq = message.after = 0
        for message in self._waiting.values():
            message.blocker = 0
        self._order = KeyOrder(events, self._order.floor)
        self._surveyor.reset()
        await self._refresh()
        self._generation = generation
        self._requested = 0

    async def _step(self) -> None:
        await self._recover()
        await self._send_acks()
        if self.consumer.dispatcher.closed:
            return
        await self._submit_ready()
        if not await self._connection.try_subscribe(
            self._advisories, self._on_advisory, self._inbox
        ):
            self._surveyor.has_advisories = False
        interval = _RECHECK_SECONDS if self._waiting else _REFRESH_SECONDS
        if monotonic() > self._refreshed_at + interval:
            await self._refresh_and_survey()
            self._wakeup.set()
        await self._pull()

    def _list_blocked(self) -> list[HeldMessage]:
        waiting = self._waiting.values()
        return [message for message in waiting if self._order.check(message) is False]

    async def _find_oldest_pending(self) -> int:
        """Return the sequence of the message that holds the floor back, or 0."""
        await self._refresh()
        subjects = self._store.build_filter(self._pattern.text)
        found = await self._store.events.get(next_by_subj=subjects, seq=self._order.floor + 1)
        return found.seq if found else 0

    async def _refresh_and_survey(self) -> None:
        # A re-created consumer would confirm probes too. A survey therefore applies only after a
        # refresh that began once it was complete, and that drops it if the consumer is new.
        surveyor = self._surveyor
        was_complete = surveyor.survey is not None and surveyor.survey.is_complete
        info = await self._refresh()
        if surveyor.survey and was_complete:
            self._order.survey = surveyor.survey
            surveyor.reset()
        await surveyor.start_if_due(info)

    async def _on_survey(self, incoming: Incoming) -> None:
        message = decode_message(incoming.data)
        if isinstance(message, AckWaitNotice):
            self._ack_wait.note_notice(message)
            return
        if (message.instance, self._generation) != (self._instance, self._store.events.generation):
            return
        with suppress(BrokerUnavailable):
            if message.held is None:
                await self._surveyor.respond(message, self._held.values())
            else:
                await self._surveyor.add_response(message.survey_id, message.held)

    async def _on_advisory(self, message: Incoming) -> None:
        kind = bytes(message.subject).split(b".")[4]
        if kind == b"DELETED":
            self._order.reset_serial()
        elif kind == b"MSG_NAKED":
            self._surveyor.note_advisory(message.data)

    async def _pull(self) -> None:
        demand = self.consumer.demand()
        elapsed = monotonic() - self._pulled_at
        if not demand or (self._requested > 0 and elapsed < 2 * _PULL_SECONDS):
            return
        # Blocked workers keep pulling slowly: the message they wait for may need redelivery.
        if len(self._waiting) >= demand and elapsed < _RECHECK_SECONDS:
            return
        size = max(_MAX_WAITING_BYTES // 4, 2 * self._connection.max_data)
        request = {"batch": demand, "max_bytes": size, "expires": round(_PULL_SECONDS * 1e9)}
        request |= {name: min(request[name], most) for name, most in self._pull_limits.items()}
        subject = f"$JS.API.CONSUMER.MSG.NEXT.{self._store.events.name}.{self.name}"
        await self._connection.send(Outgoing(subject, msgspec.json.encode(request)), self._inbox)
        self._requested = request["batch"]
        self._pulled_at = monotonic()

    async def _on_message(self, message: Incoming) -> None:
        self._wakeup.set()
        if not message.reply:
            if message.status == 408 or b"MaxBytes" in message.headers:  # the pull has ended
                self._requested = 0
            elif b"Batch Completed" not in message.headers:  # deleted, or a new leader
                self._refreshed_at = 0.0
            if reason := re.search(rb"Exceeded [ -~]+", message.headers):
                self.consumer.warn(BrokerUnavailable(f"NATS rejected a pull: {reason[0].decode()}"))
            return
        self._requested -= 1
        tokens = bytes(message.reply).split(b".")
        reply = message.reply.decode()
        count, seq, serial, stamp = map(int, tokens[4:8] if len(tokens) == 9 else tokens[6:10])
        after = self._order.receive(seq, serial, redelivered=count > 1)
        message_id = b"%d-%d" % (seq, stamp)
        subject = message.subject.decode(errors="replace")
        only_for = message.header(ONLY_FOR.encode())
        is_for_other_group = only_for and only_for != digest(self._group).encode()
        if message_id in self._held:
            self._held[message_id].reply = reply
        elif not self._pattern.matches(self._store.parse_type(subject)) or is_for_other_group:
            await self._connection.send(Outgoing(reply))  # acknowledges it without handling it
        else:
            data = message.data if self._waiting_bytes < _MAX_WAITING_BYTES else None
            self._waiting_bytes += len(data or b"")
            # An event without a key has no predecessor to wait for.
            after = 0 if subject.startswith(self._store.unkeyed_prefix) else after
            generation = self._store.events.generation
            delivery = HeldMessage(
                message_id, seq, after, subject, reply, data, count > 1, generation
            )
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

    async def _submit(self, delivery: HeldMessage) -> None:
        store = self._store
        attempts = 0
        retry_in = None
        if delivery.data is None and (found := await store.events.get(seq=delivery.seq)):
            store.events.check_generation(self._generation)
            delivery.data = found.data
            self._waiting_bytes += len(found.data)
        if delivery.redelivered:
            attempts, retry_in = await self._load_attempts(delivery.id)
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
                self,
                delivery.id,
                len(data),
                attempts,
                reclaimed=delivery.redelivered,
                retry_in=retry_in,
            )
            self.consumer.submit(delivery.envelope, message)
        self._order.mark_passed(delivery.subject, delivery.seq)
        self._waiting_bytes -= len(data)
        del self._waiting[delivery.id]

    async def _send_acks(self) -> None:
        self._store.events.check_generation(self._generation)
        acked: dict[str, int] = {}
        while self._acks:
            delivery = self._held[self._acks[0]]
            if delivery.seq:  # otherwise the stream has lost it, and may have reused its sequence
                await self._connection.send(Outgoing(delivery.reply))
            del self._held[self._acks.pop(0)]
            if delivery.envelope is not None and delivery.envelope.key:
                acked[delivery.subject] = delivery.seq
        if acked:
            data = msgspec.json.encode((self._instance, acked))
            await self._connection.send(Outgoing(self._announcements, data))
        if not self._held:
            self._order.mark_idle()

    async def _report_progress(self) -> None:
        while True:
            await self._ack_wait.wait_for_renewal()
            with suppress(BrokerUnavailable):
                await self._respond_to_all(b"+WPI")

    async def _respond_to_all(self, response: bytes) -> None:
        for delivery in sorted(self._held.values(), key=attrgetter("seq")):
            if delivery.seq:
                await self._connection.send(Outgoing(delivery.reply, response))

    async def _release(self) -> None:
        await self._connection.unsubscribe(self._advisories, self._inbox)
        await self._connection.unsubscribe(self._surveys, self._inbox)
        await self._connection.unsubscribe(self._announcements, self._inbox)
        try:
            await self._connection.drain(self._inbox)
            await self._recover()
            await self._send_acks()
            await self._respond_to_all(b"-NAK")
            await self._connection.ping()
        except BrokerUnavailable as error:
            _LOG.warning("Events of %s stay pending until claim_idle. %s", self.name, error)

    async def _refresh(self) -> Any:
        """Read the consumer's floor. Create the consumer if it is new or was deleted."""
        events = self._store.events
        info = await self._store.read_consumer(self.name) or await self._create()
        generation = events.generation
        instance = info["config"]["metadata"].get("instance", "")
        if instance != self._instance:
            stream = await events.api("STREAM.INFO")
            self._stream_created = stream["created"]
            self._surveyor.inherited_to = stream["state"]["last_seq"]
            self._instance = instance
            self._order = KeyOrder(events)
            self._surveyor.reset()
            self._requested = 0
        self._surveyor.note_config(info["config"])
        self._order.set_floor(read_floor(info))
        self._ack_wait.note_server_value(info["config"]["ack_wait"] / 1e9)
        self._is_group_full = (
            0 < info["config"].get("max_ack_pending", 0) <= info["num_ack_pending"]
        )
        self._refreshed_at = monotonic()
        self._floor_time = info["ts"]
        self._floor_generation = generation
        limits = {"batch": "max_batch", "max_bytes": "max_bytes", "expires": "max_expires"}
        self._pull_limits = {
            name: most for name, key in limits.items() if (most := info["config"].get(key, 0)) > 0
        }
        return info

    async def _create(self) -> Any:
        is_new = not self._stream_created
        if is_new:
            await self._pattern_changes.check(self._spec)
        stream = await self._store.events.api("STREAM.INFO")
        last = stream["state"]["last_seq"]
        floor = self._order.floor
        if is_new and self._config.start_id == "$":
            floor = self._pattern_changes.find_start(self._spec, last)
        elif floor and self._floor_generation != self._store.events.generation:
            # Whatever was stored after the floor was read may reuse a sequence below it.
            newer = await self._store.events.get(start_time=self._floor_time, next_by_subj=">")
            floor = min(floor, newer.seq - 1 if newer else last)
        elif stream["created"] != self._stream_created or floor > last:
            floor = 0  # the floor belongs to another stream, so read this stream from its start
        metadata = {"group": self._group, "pattern": self._pattern.text}
        config = {
            "durable_name": self.name,
            "filter_subject": self._store.build_filter(self._pattern.text),
            "deliver_policy": "by_start_sequence",
            "opt_start_seq": floor + 1,
            "ack_policy": "explicit",
            "ack_wait": round(self._config.claim_idle * 1e9),
            "max_ack_pending": _MAX_PENDING,
            "metadata": metadata | {"instance": secrets.token_hex(8)},
        }
        info = await self._store.configure_consumer("create", config)
        if is_new:
            self._pattern_changes.add(info)
        return info


def _decode(data: bytes, event_type: str) -> Envelope:
    envelope = decode(data)
    if envelope.type != event_type:
        raise UnknownPayload(event_type, f"the message has the type {envelope.type!a:.130}")
    return envelope
