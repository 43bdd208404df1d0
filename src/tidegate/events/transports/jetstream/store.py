"""The transport's connection and streams, in storage format 1.

- ``<prefix>_events``: CloudEvents JSON on ``<prefix>.events.<key hash or _>.<type>``, and
  checkpoints below ``<prefix>.checkpoint``.
- ``<prefix>_dead``: dead letters.
- The bucket ``<prefix>_attempts``: attempt counts, on their ``.due`` the next retry, and on
  ``idle.<consumer>`` since when a consumer has had no workers. ``reserve.*`` is filler.
"""

from __future__ import annotations

import asyncio
import logging
import re
import secrets
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

from tidegate.backends.nats.checkpoints import Checkpoints
from tidegate.backends.nats.connection import Connection, Outgoing
from tidegate.backends.nats.jetstream import (
    MESSAGE_ID,
    ApiError,
    Stream,
    digest,
    escape,
    open_bucket,
)
from tidegate.errors import BrokerUnavailable, ConfigError, InvalidConfig, TransportUnavailable
from tidegate.events.codec import encode
from tidegate.events.transports.jetstream.consumers import (
    is_own_name,
    read_listing,
    require_responses,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from tidegate.backends.nats.connection import NatsUrl
    from tidegate.events.transports.base import Frame


ONLY_FOR: Final = "Tidegate-Group"
"""On a requeued event, the hash of the one group that handles it."""

_LOG: Final = logging.getLogger("tidegate.events")
_NO_CONSUMER: Final = 10014
_TOO_MANY_PENDING: Final = 10121
_CONSUMER_EXISTS: Final = 10148


@contextmanager
def translate_errors() -> Iterator[None]:
    """Raise the backend's errors as the bus's."""
    try:
        yield
    except BrokerUnavailable as error:
        raise TransportUnavailable(str(error)) from error
    except ConfigError as error:
        raise InvalidConfig(str(error)) from None


def read_floor(consumer: dict[str, Any]) -> int:
    """Return the sequence up to which a durable consumer has acknowledged everything."""
    start = consumer["config"].get("opt_start_seq", 1)
    return int(max(consumer["ack_floor"]["stream_seq"], start - 1))


class JetStreamStore:
    """The streams of one start of the transport."""

    attempts: Stream

    def __init__(self, url: NatsUrl, timeout: float) -> None:
        self.connection = Connection(url, timeout)
        prefix = url.prefix
        self._markers = f"{prefix}.checkpoint.>"
        self.all_events = f"{prefix}.events.>"
        self.events = Stream(
            self.connection,
            f"{prefix}_events",
            f"{prefix}.events",
            subjects=[self.all_events, self._markers],
            allow_atomic=True,
            allow_rollup_hdrs=True,
        )
        self.checkpoints = Checkpoints(self.events, f"{prefix}.checkpoint")
        self.dead = Stream(self.connection, f"{prefix}_dead", f"{prefix}.dead", share=0.25)
        self.unkeyed_prefix = f"{self.events.root}._."
        self._checked = -1
        self._check: asyncio.Task[None] | None = None
        self._check_failure = ""
        self._has_unchecked = False  # a consumer was offline at the last check

    async def open(self) -> None:
        """Connect, and create or check the streams."""
        await self.connection.open()
        await self.events.open()
        await self.checkpoints.open()
        await self.dead.open()
        self.attempts = await open_bucket(self.connection, "attempts")

    def build_subject(self, event_type: str, key: str | None) -> str:
        """Return the subject of the events that are ordered among each other."""
        return f"{self.events.root}.{digest(key) if key else '_'}.{_to_tokens(event_type)}"

    def build_filter(self, pattern: str) -> str:
        """Return a subject filter that covers at least the types matching a glob."""
        tokens = _to_tokens(re.sub(r"[^.]*?[*?\[\\].*", ">", pattern, flags=re.DOTALL))
        return f"{self.events.root}.*.{tokens}"

    def build_message(self, frame: Frame, message_id: str) -> Outgoing:
        """Encode an event. The server drops a repeated id within its duplicate window."""
        subject = self.build_subject(frame.envelope.type, frame.envelope.key)
        data = encode(frame.envelope, frame.body)
        text = escape(message_id)
        return Outgoing(subject, data, {MESSAGE_ID: text if len(text) <= 256 else digest(text)})

    def build_announcement_subject(self, consumer: str) -> str:
        """Return the subject on which a consumer's workers announce acknowledgements."""
        return f"{self.connection.url.prefix}.acked.{consumer}"

    def build_survey_subject(self, consumer: str) -> str:
        """Return the subject on which a consumer's workers ask each other what they hold."""
        return f"{self.connection.url.prefix}.held.v1.{consumer}"

    def build_idle_key(self, consumer: str) -> str:
        """Return the key that marks a consumer without workers."""
        return f"{self.attempts.root}.idle.{consumer}"

    def parse_type(self, subject: str) -> str:
        """Return the event type in a subject."""
        return subject.split(".", 3)[3].replace("%", "")

    async def count_events(self) -> int:
        """Return the stream's length without its checkpoints."""
        state = (await self.events.api("STREAM.INFO", subjects_filter=self._markers))["state"]
        return int(state["messages"] - sum(state.get("subjects", {}).values()))

    async def list_consumers(self) -> list[dict[str, Any]]:
        """Return the state of all durable consumers, also of other programs, or raise."""
        listing = await read_listing(self.events)
        require_responses(listing.silent)
        return listing.consumers

    async def read_consumer(self, name: str) -> Any:
        """Return a consumer's state, or ``None``."""
        return await self._call_consumer("CONSUMER.INFO", name)

    async def has_workers(self, name: str, seconds: float) -> bool:
        """Send an empty announcement. Only the server responds, if no worker subscribes."""
        message = Outgoing(self.build_announcement_subject(name), b'["",{}]')
        deadline = asyncio.get_running_loop().time() + seconds
        try:
            return not (await self.connection.request([message], deadline)).status
        except BrokerUnavailable:
            return True

    async def delete_consumer(self, name: str) -> bool:
        """Delete a consumer, and return whether it existed."""
        return bool(await self._call_consumer("CONSUMER.DELETE", name))

    async def configure_consumer(self, action: str, config: dict[str, Any]) -> Any:
        """Create or update a consumer within the server's limits, and return its state."""
        events = self.events
        name = config["durable_name"]
        try:
            return await events.api(
                "CONSUMER.CREATE", name, stream_name=events.name, config=config, action=action
            )
        except ApiError as error:
            if error.number == _CONSUMER_EXISTS:
                return await events.api("CONSUMER.INFO", name)
            limit = re.search(r"\d+$", str(error)) if error.number == _TOO_MANY_PENDING else None
            if limit is None or int(limit[0]) >= config["max_ack_pending"]:
                raise
        return await self.configure_consumer(action, config | {"max_ack_pending": int(limit[0])})

    async def check_consumers(self, *, retry_offline: bool = False) -> None:
        """After a possible restore, rewind the consumers that would skip the next events.

        An offline consumer must not stop all publishing, so only ``retry_offline`` asks it again.
        """
        is_due = self._checked != self.events.generation or (retry_offline and self._has_unchecked)
        if not is_due or self.connection.closed:
            return
        if self._check is None or self._check.done():
            self._check = self.connection.spawn(self._rewind_consumers())
        await asyncio.wait([self._check])
        if self._check_failure:
            raise BrokerUnavailable(self._check_failure)

    async def _rewind_consumers(self) -> None:
        try:
            listing = await read_listing(self.events)
            generation = self.events.generation
            last = (await self.events.api("STREAM.INFO"))["state"]["last_seq"]
            for consumer in listing.consumers:
                config = consumer["config"]
                if consumer["delivered"]["stream_seq"] > last and "instance" in config.get(
                    "metadata", {}
                ):
                    _LOG.warning(
                        "Rewinding the consumer %s to its restored stream.", consumer["name"]
                    )
                    config["opt_start_seq"] = min(read_floor(consumer), last) + 1
                    config["metadata"]["instance"] = secrets.token_hex(8)
                    await self.delete_consumer(consumer["name"])
                    await self.configure_consumer("create", config)
            require_responses(listing.awaited)
            self._has_unchecked = any(map(is_own_name, listing.offline))
            self._checked = generation
            self._check_failure = ""
        except BrokerUnavailable as error:
            self._check_failure = str(error)

    async def _call_consumer(self, operation: str, name: str) -> Any:
        try:
            return await self.events.api(operation, name)
        except ApiError as error:
            if error.number != _NO_CONSUMER:
                raise
            return None


def _to_tokens(event_type: str) -> str:
    return ".".join(token or "%" for token in event_type.split("."))
