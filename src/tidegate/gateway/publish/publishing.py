"""Validate, encode and pace events on their way to the broker."""

from __future__ import annotations

import asyncio
import re
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec

from tidegate._internal.chosen_fields import choose_fields
from tidegate._internal.serialization import dump_json
from tidegate.channel.event import encode_json, stamped_meta
from tidegate.channel.names import event_type_problem
from tidegate.errors import BrokerUnavailable, InvalidEvent
from tidegate.gateway.brokers.base import PublishError, PublishRequest
from tidegate.gateway.brokers.memory import keep_seconds
from tidegate.gateway.names import checked_name

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from tidegate.gateway.brokers.base import Broker, HistoryPolicy, Publication, PublishResult
    from tidegate.gateway.namespaces import Namespaces


_MAX_TAGS: Final = 16
_TAG = re.compile(r"[^\s\x00-\x1f\x7f-\x9f\ud800-\udfff,]{1,128}")
_MAX_VERSION: Final = 2**53 - 1
_KEY = re.compile(r"[!-~]{1,256}", re.ASCII)
_RETRY_KEY = re.compile(r"~t[5-9]~[0-9a-f]{28}")
_PLAIN_LEVELS: Final = 100
_SPARE_LEVELS: Final = 64
_LF, _CR = b"\n\r"  # searching bytes for an integer is several times faster than for bytes


class Publishable(msgspec.Struct, frozen=True, kw_only=True):
    """An event to publish.

    Attributes:
        channel: the channel name.
        type: the event type.
        data: any JSON-serializable value, including dataclasses, msgspec structs and pydantic
            models.
        idempotency_key: 1 to 256 visible ASCII characters. Repeating a key on a channel returns the
            original result.
        version: 0 to 2^53-1. The event is suppressed unless this exceeds the channel's last
            version.
        tags: up to 16 pairs that streams can filter by. Keys and values are 1 to 128 visible
            characters without ``,``; keys also exclude ``:``.
        meta: application metadata.
    """

    channel: str
    type: str
    data: Any = None
    idempotency_key: str | None = None
    version: int | None = None
    tags: Mapping[str, str] | None = None
    meta: Mapping[str, Any] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Published:
    """The result of a publish. A dataclass, so that web frameworks can serialize it.

    Attributes:
        channel: the channel name.
        id: the event's position; the original's if duplicate, the head if suppressed.
        epoch: the history generation that the position belongs to.
        duplicate: nothing was published because the idempotency key was already used.
        suppressed: nothing was published because the version was not newer.
    """

    channel: str
    id: str
    epoch: str
    duplicate: bool = False
    suppressed: bool = False


class _ParsedEvent(Protocol):
    """A request body with the fields of `Publishable`."""

    channel: Any
    type: str
    data: Any
    idempotency_key: str | None
    version: Any
    tags: dict[str, str] | None
    meta: dict[str, Any] | None


def check_publishable(event: object) -> None:
    """Reject a batch's item that is no event, such as the dict that `Publisher` would accept."""
    if not hasattr(event, "channel"):
        raise TypeError(
            "publish_many takes an iterable of tidegate.gateway.Publishable, but got an item of "
            f"type {type(event).__name__}. Pass [Publishable(channel=..., type=..., data=...)]."
        )


def encode_event(
    event: Publishable | _ParsedEvent,
    namespaces: Namespaces,
    *,
    now_ms: int,
    max_event_bytes: int,
    channels: Sequence[str] | None = None,
) -> list[PublishRequest]:
    """Validate an event and encode it once for all ``channels`` (``event.channel`` by default).

    Raises:
        InvalidChannelName: a channel name is invalid.
        InvalidEvent: a field is invalid, or data and metadata exceed ``max_event_bytes``.
        UnknownNamespace: a channel's namespace is not configured.
    """
    if not channels:
        return [encode_request(event, event.channel, namespaces, now_ms, max_event_bytes)]
    names = [str.__str__(checked_name(name)) for name in channels]
    policies = [namespaces.policy_of(name) for name in names]
    request = encode_request(event, names[0], namespaces, now_ms, max_event_bytes)
    return [
        msgspec.structs.replace(request, channel=name, policy=policy)
        for name, policy in zip(names, policies, strict=True)
    ]


def encode_request(
    event: Publishable | _ParsedEvent,
    channel: str,
    namespaces: Namespaces,
    now_ms: int,
    max_event_bytes: int,
) -> PublishRequest:
    """Validate and encode an event for one channel. Raises as `encode_event` does."""
    if type(checked_name(channel)) is not str:
        channel = str.__str__(channel)
    policy = namespaces.policy_of(channel)
    type_ = _cached_type(event.type) if type(event.type) is str else _checked_type(event.type)
    tags = None if event.tags is None else checked_tags(event.tags)
    version = None if event.version is None else _checked_version(event.version)
    key = None if event.idempotency_key is None else _checked_key(event.idempotency_key)
    # A `Publisher` generates such keys for its own retries. The digit says how long they last.
    if key is not None and key[0] == "~" and _RETRY_KEY.fullmatch(key):
        policy = _limit_key_ttl(policy, 2 ** int(key[2]))
    payload = _payload(event.data, event.meta, tags, version, now_ms)
    if len(payload) > max_event_bytes:
        raise InvalidEvent(
            "event_too_large",
            f"an event's data and metadata must be at most {max_event_bytes} bytes as JSON, not "
            f"{len(payload)}",
        )
    return PublishRequest(
        channel=channel,
        type=type_,
        payload=payload,
        tags=tags,
        version=version,
        idempotency_key=key,
        policy=policy,
    )


async def publish_all(
    broker: Broker,
    requests: Sequence[PublishRequest],
    *,
    pacer: Pacer | None = None,
    prepare: Callable[[], None] | None = None,
) -> list[PublishResult | PublishError]:
    """Publish in paced chunks and return one result per request, in order.

    ``prepare`` is called before each chunk. A cancelled call may have published some events.
    """
    pacer = Pacer() if pacer is None else pacer
    results: list[PublishResult | PublishError] = []
    start = 0
    limit = TURN_EVENTS
    total = len(requests)
    if total > limit and getattr(broker.capabilities, "paced", False):
        limit = total  # each chunk would wait for a commit
    while start < total:
        end = start
        size = 0
        for request in requests[start : start + limit]:
            size += len(request.payload)
            end += 1
            if size >= TURN_BYTES:
                break
        if not pacer.try_admit(end - start, size):
            await pacer.admit(end - start, size)
        if prepare is not None:
            prepare()
        results += await broker.publish(requests[start:end])
        start = end
    return results


def published(result: PublishResult | PublishError) -> Published:
    """Convert a broker's result, raising `BrokerUnavailable` for an error."""
    if isinstance(result, PublishError):
        raise BrokerUnavailable(result.error)
    return Published(
        channel=result.channel,
        id=result.position,
        epoch=result.epoch,
        duplicate=result.duplicate,
        suppressed=result.suppressed,
    )


def checked_tags(tags: Mapping[str, str]) -> dict[str, str]:
    """Validate and copy tags, or raise `InvalidEvent` with code ``invalid_tags``."""
    try:
        pairs = dict(tags)
    except TypeError, ValueError:
        raise _bad_tags(f"tags must be a mapping, not {type(tags).__name__}") from None
    if len(pairs) > _MAX_TAGS:
        raise _bad_tags(f"an event can have at most {_MAX_TAGS} tags, not {len(pairs)}")
    checked: dict[str, str] = {}
    for key, value in pairs.items():
        if not _is_tag(key) or ":" in key:
            raise _bad_tags("a tag's key must be 1 to 128 visible characters without ':' or ','")
        if not _is_tag(value):
            raise _bad_tags("a tag's value must be 1 to 128 visible characters without ','")
        checked[str.__str__(key)] = str.__str__(value)
    return checked


def _is_tag(text: object) -> bool:
    return isinstance(text, str) and _TAG.fullmatch(text) is not None


def _bad_tags(problem: str) -> InvalidEvent:
    return InvalidEvent("invalid_tags", problem)


def _checked_type(given: object) -> str:
    if not isinstance(given, str):
        raise InvalidEvent(
            "invalid_event_type", f"an event type must be a string, not {type(given).__name__}"
        )
    # Bypass a subclass's __str__, because this value is written to streams verbatim.
    name = str.__str__(given)
    problem = event_type_problem(name)
    if problem is not None:
        raise InvalidEvent(*problem)
    return name


_cached_type: Final = lru_cache(1024)(_checked_type)


def _checked_version(version: object) -> int:
    if isinstance(version, bool) or not isinstance(version, int):
        raise InvalidEvent(
            "invalid_version", f"version must be an integer, not {type(version).__name__}"
        )
    if not 0 <= version <= _MAX_VERSION:
        raise InvalidEvent("invalid_version", f"version must be from 0 to {_MAX_VERSION}")
    return int(version)


def _checked_key(key: object) -> str:
    if not isinstance(key, str) or _KEY.fullmatch(key) is None:
        raise InvalidEvent(
            "invalid_idempotency_key",
            "an idempotency key must be 1 to 256 visible ASCII characters",
        )
    return str.__str__(key)


@lru_cache(1024)
def _limit_key_ttl(policy: HistoryPolicy, seconds: float) -> HistoryPolicy:
    """Shorten the life of a key that a `Publisher` generated, but never that of its channel."""
    short = msgspec.structs.replace(policy, idempotency_ttl=min(seconds, policy.idempotency_ttl))
    return short if keep_seconds(short) == keep_seconds(policy) else policy


class _Stamp(msgspec.Struct, gc=False, rename="camel"):
    server_timestamp: int


class _Payload(msgspec.Struct, gc=False, omit_defaults=True, rename="camel"):
    data: object
    meta: object = msgspec.field(name="_meta")
    tags: object = None
    version: int | None = None
    published_at: int | None = None  # see `read_publish_time`

    def with_data(self, data: object) -> _Payload:
        self.data = data
        if type(self.meta) is not _Stamp:
            self.meta = choose_fields(self.meta)
        return self


def _payload(
    data: object, meta: object, tags: Mapping[str, str] | None, version: int | None, now_ms: int
) -> bytes:
    if meta is not None and not isinstance(meta, Mapping):
        raise InvalidEvent("invalid_meta", f"meta must be a mapping, not {type(meta).__name__}")
    body = _Payload(data, stamped_meta(meta, now_ms) if meta else _Stamp(now_ms), tags, version)
    if meta and "serverTimestamp" in meta:
        body.published_at = now_ms
    if meta is None and type(data) is str:
        # A string always encodes, has no depth, and has its line breaks escaped.
        return dump_json(body)
    try:
        payload = encode_json(data, body.with_data)
        if payload.count(b"[") + payload.count(b"{") > _PLAIN_LEVELS:
            # Leave headroom below the recursion limit, so that consumers can decode the event.
            msgspec.json.decode(b"[" * _SPARE_LEVELS + payload + b"]" * _SPARE_LEVELS)
    except RecursionError:
        raise InvalidEvent("invalid_data", "the event is nested too deeply") from None
    except ValueError as error:
        raise InvalidEvent("invalid_data", f"the event is not JSON: {error}") from error
    if _LF in payload or _CR in payload:
        # A line break would end the SSE data line.
        raise InvalidEvent("invalid_data", "raw JSON must not contain line breaks")
    return payload


class _Times(msgspec.Struct, rename="camel"):
    meta: dict[str, Any] = msgspec.field(default={}, name="_meta")
    published_at: int | None = None


def read_publish_time(event: Publication) -> int | None:
    """Return when an event was published, in Unix milliseconds, or ``None`` if that is unknown.

    A publisher can set ``serverTimestamp`` to any number. Such an event also has ``publishedAt``.
    """
    try:
        times = msgspec.json.decode(event.payload, type=_Times)
    except ValueError, RecursionError:  # written by another program
        return None
    if times.published_at is not None:
        return times.published_at
    stamp = times.meta.get("serverTimestamp")
    return stamp if type(stamp) is int else None


TURN_EVENTS: Final = 64
"""The maximum number of events published per event loop iteration."""

TURN_BYTES: Final = 512 * 1024
"""The byte limit per iteration. The first chunk is always admitted."""


_RUN_WEIGHT: Final = 1 / 16
"""How much a run's record counts towards a `DeliveryBudget`."""


class DeliveryBudget:
    """Tells a shared broker when to let streams write, or a burst would overflow their backlogs.

    The budget is half of what a node may publish per iteration. Runs can publish at the full rate
    for minutes, so their readers would fall ever further behind. A burst does not evict those
    readers, and so their records count for much less.
    """

    def __init__(self) -> None:
        self._events = 0.0
        self._bytes = 0.0

    @property
    def is_unused(self) -> bool:
        """Whether nothing was delivered since the last pause."""
        return not self._events

    def spend(self, channel: str, size: int) -> bool:
        """Count a delivered event. If this returns true, the caller must yield to the loop."""
        weight = _RUN_WEIGHT if channel.startswith("$run:") else 1
        self._events += weight
        self._bytes += weight * size
        if self._events < TURN_EVENTS // 2 and self._bytes < TURN_BYTES // 2:
            return False
        self._events = self._bytes = 0
        return True


class Pacer:
    """Makes publishers yield to local readers, preserving call order. Bound to one event loop.

    An in-process broker may never suspend its caller. Without pacing, a publish loop or a large
    ``gather`` would overflow every backlog, however fast the clients read.

    Resetting the budget costs a loop iteration, so it waits until half of the budget is used.
    """

    def __init__(self) -> None:
        self._events = 0  # admitted since the last reset
        self._bytes = 0
        self._scheduled = False  # a reset is due in the next iteration
        self._waiting: deque[tuple[asyncio.Future[None], int, int]] = deque()
        self._pending = 0  # callers that wait in `admit`, or have yet to resume

    def try_admit(self, events: int, size: int) -> bool:
        """Reserve ``events`` and ``size`` bytes if they fit in this iteration."""
        # Do not overtake callers that were admitted but have not resumed yet.
        if self._pending or not self._fits(events, size):
            return False
        self._events += events
        self._bytes += size
        if 2 * self._events >= TURN_EVENTS or 2 * self._bytes >= TURN_BYTES:
            self._schedule()
        return True

    async def admit(self, events: int, size: int) -> None:
        """Like `try_admit`, but wait for an iteration with room."""
        if self.try_admit(events, size):
            return
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append((turn, events, size))
        self._pending += 1
        self._schedule()
        try:
            await turn
        finally:
            self._pending -= 1

    def _fits(self, events: int, size: int) -> bool:
        return not self._events or (
            self._events + events <= TURN_EVENTS and self._bytes + size <= TURN_BYTES
        )

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._next_turn)

    def _next_turn(self) -> None:
        self._scheduled = False
        self._events = self._bytes = 0
        while self._waiting:
            turn, events, size = self._waiting[0]
            if not turn.done():
                if not self._fits(events, size):
                    break
                self._events += events
                self._bytes += size
                turn.set_result(None)
            self._waiting.popleft()
        if self._events:
            # Runs after the callers just admitted, so their events count in this iteration.
            self._schedule()
