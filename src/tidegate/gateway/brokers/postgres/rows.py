"""Converts events to and from the values of the broker's SQL functions."""

from __future__ import annotations

import hashlib
import os
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from tidegate.gateway.brokers.base import Publication, PublishError, PublishResult, build_error
from tidegate.gateway.brokers.memory import keep_seconds
from tidegate.gateway.wire.position import pack

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.checkpoints import Append
    from tidegate.gateway.brokers.base import HistoryPolicy, PublishRequest


_MAX_SECONDS: Final = 1e11
_MAX_INDEXED_BYTES: Final = 1000
_SUPPRESSED: Final = 1
_DUPLICATE: Final = 2
_encode: Final = msgspec.json.Encoder().encode
_decode: Final = msgspec.json.Decoder(tuple[str, dict[str, str] | None, int | None]).decode


class Event(NamedTuple):
    """A request that PostgreSQL will accept."""

    request: PublishRequest
    attributes: bytes
    key: bytes | None
    size: int


class Commit(NamedTuple):
    """The events that this process has stored with one call.

    Attributes:
        previous: the table's last event number before them.
        last: that of the last of them.
        rows: as ``tidegate_broker_tail`` would return them, but with every payload.
    """

    previous: int
    last: int
    rows: list[Any]


def prepare(request: PublishRequest) -> Event | PublishError:
    """Validate a request, so that it cannot fail its batch."""
    try:
        return _prepare(request)
    except ValueError as error:
        problem = f"the event cannot be stored in PostgreSQL: {error}"
        return build_error(request, problem, code="broker_error")


def _prepare(request: PublishRequest) -> Event:
    channel = request.channel.encode()
    key = None
    if b"\0" in channel or len(channel) > _MAX_INDEXED_BYTES:
        raise ValueError("the channel name is too long or contains NUL")
    if request.version is not None and abs(request.version) >= 2**63:
        raise ValueError(f"version {request.version} does not fit in 64 bits")
    if request.idempotency_key is not None:
        # Event ids start with the time, so this order keeps inserts in few index pages.
        key = b"%b\0%b" % (request.idempotency_key.encode(), channel)
        if len(key) > _MAX_INDEXED_BYTES:
            key = hashlib.sha256(key).digest()
    tags = None if request.tags is None else dict(request.tags)
    attributes = _encode((request.type, tags, request.version))
    return Event(request, attributes, key, len(request.payload) + len(attributes) + 512)


def prepare_append(
    source: str, append: Append[PublishRequest]
) -> tuple[list[Event | PublishError], list[str]]:
    """Return an append's items and fence. A bad item holds back its channel and the checkpoint."""
    items: list[Event | PublishError] = []
    failed: set[str] = set()
    for request in append.items:
        if request.channel in failed:
            items.append(build_error(request, "an earlier event of the channel failed"))
            continue
        items.append(prepare(request))
        if isinstance(items[-1], PublishError):
            failed.add(request.channel)
    if (old := append.expected) is None:
        return items, []
    new_value = old.value if failed else append.value
    return items, [source, old.store, old.value, new_value]


def encode_policy(policy: HistoryPolicy) -> list[float]:
    """Return size, TTL, idempotency TTL, and a channel's lifetime without and with state."""
    keep = keep_seconds(policy)
    seconds = policy.ttl, policy.idempotency_ttl, keep, max(keep, policy.snapshot_ttl)
    return [max(0, min(policy.size, 2**53)), *(min(duration, _MAX_SECONDS) for duration in seconds)]


def encode_batch(events: Sequence[Event], fence: Sequence[str]) -> tuple[Any, ...]:
    """Return the arguments of ``tidegate_broker_store``, without repeated keys."""
    distinct = _drop_repeats(events)
    requests = [event.request for event in distinct]
    policies: dict[HistoryPolicy, int] = {}
    return (
        [request.channel for request in requests],
        [event.key for event in distinct],
        [request.version for request in requests],
        [event.attributes for event in distinct],
        [request.payload for request in requests],
        [policies.setdefault(request.policy, 5 * len(policies) + 1) for request in requests],
        [value for policy in policies for value in encode_policy(policy)],
        os.urandom(4 * len(requests)),
        fence,
    )


def _drop_repeats(events: Sequence[Event]) -> list[Event]:
    distinct: dict[bytes | int, Event] = {}
    for index, event in enumerate(events):
        distinct.setdefault(event.key or index, event)
    return list(distinct.values())


def decode_commit(events: Sequence[Event], replies: Sequence[bytes]) -> Commit | None:
    """Return ``None`` if nothing was stored, or an older SQL function did not say after what."""
    distinct = _drop_repeats(events)
    rows = []
    if len(replies) <= len(distinct):  # `Commit.previous` would follow the events' replies
        return None
    for (request, attributes, _, _), reply in zip(distinct, replies, strict=False):
        if not reply[0]:  # neither suppressed nor a duplicate
            number = int.from_bytes(reply[17:25])
            payload = bytes(request.payload)
            place = reply[1:17].decode(), reply[17:29], reply[29:]
            rows.append((number, request.channel, len(payload), *place, attributes, payload))
    return Commit(int.from_bytes(replies[-1]), rows[-1][0], rows) if rows else None


def decode_results(events: Sequence[Event], replies: Sequence[bytes]) -> list[PublishResult]:
    """Return a result for each event that was given to `encode_batch`."""
    results = []
    remaining = iter(replies)
    by_key: dict[bytes | None, bytes] = {}
    for event in events:
        repeated = event.key is not None and event.key in by_key
        reply = by_key[event.key] = by_key[event.key] if repeated else next(remaining)
        positions = pack(reply[17:])
        results.append(
            PublishResult(
                channel=event.request.channel,
                epoch=reply[1:17].decode(),
                position=positions[:16],
                prev=positions[16:],
                duplicate=repeated or bool(reply[0] & _DUPLICATE),
                suppressed=bool(reply[0] & _SUPPRESSED),
            )
        )
    return results


def decode_event(
    epoch: str, position: bytes, prev: bytes, attributes: bytes, payload: bytes
) -> Publication:
    """Decode a stored event."""
    type_, tags, version = _decode(attributes)
    return Publication(
        position=pack(position),
        prev=pack(prev),
        epoch=epoch,
        type=type_,
        payload=payload,
        tags=tags,
        version=version,
    )
