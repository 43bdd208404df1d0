"""Stores events in atomic batches, which keep their order without a round trip for each."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from tidegate.backends.nats.jetstream import MESSAGE_ID, ApiError, BatchTooLarge, map_concurrently
from tidegate.errors import BrokerUnavailable, Permanent, TransportUnavailable
from tidegate.events.model.identity import identify
from tidegate.events.transports.consumer_groups import build_overtaking_error

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.backends.nats.checkpoints import FencedWriter
    from tidegate.backends.nats.connection import Outgoing
    from tidegate.backends.nats.jetstream import Stream
    from tidegate.events.transports.base import Frame
    from tidegate.events.transports.jetstream.store import JetStreamStore


_DEAD_LETTER_BYTES: Final = 16 * 1024  # room for the metadata that a failure adds
_HEADER_BYTES: Final = 512
_BATCH_BYTES: Final = 512 * 1024
_HAS_DUPLICATE: Final = 10201
_UNSUPPORTED_HEADER: Final = 10177


async def store_events(
    store: JetStreamStore,
    frames: Sequence[Frame],
    fence: FencedWriter | None = None,
    value: str = "",
) -> list[BaseException | None]:
    """Return a result per frame. If all are stored, the fence's checkpoint becomes ``value``."""
    # The duplicate window outlasts a purge, and must not drop the replay that follows one.
    scope = f" {fence.checkpoint.store}" if fence else ""
    results: list[BaseException | None] = [None] * len(frames)
    queue = deque(
        (index, store.build_message(frame, identify(frame.envelope) + scope))
        for index, frame in enumerate(frames)
    )
    try:
        if fence and not frames:
            await fence.write(value=value)
        queue = await _reject_oversized(store, frames, queue, results)
        while queue:
            batch = _peek_batch(queue, store.events.max_batch)
            completes = len(batch) == len(queue) and not any(results)
            try:
                await _write(store.events, batch, fence, value if completes else None)
            except BatchTooLarge:
                queue = await _reject_oversized(store, frames, queue, results)
                continue
            for _ in batch:
                queue.popleft()
    except BrokerUnavailable as error:
        unavailable = TransportUnavailable(str(error))
        for index, _ in queue:
            results[index] = unavailable
    return results


async def _reject_oversized(
    store: JetStreamStore,
    frames: Sequence[Frame],
    queue: deque[tuple[int, Outgoing]],
    results: list[BaseException | None],
) -> deque[tuple[int, Outgoing]]:
    """Fail the events that NATS will never accept and the later ones of their keys.

    Return the others.
    """
    stream = store.events
    connection = store.connection
    if any(len(message.data) + _HEADER_BYTES > stream.max_message for _, message in queue):
        await stream.read_size_limit()
    rejected: dict[str, BaseException] = {}  # by key, the error for its later events
    for index, message in queue:
        key = frames[index].envelope.key
        size = len(message.data)
        if size + _DEAD_LETTER_BYTES > connection.max_data:
            results[index] = Permanent(connection.describe_oversize(size + _DEAD_LETTER_BYTES))
        elif size + _HEADER_BYTES > stream.max_message:
            results[index] = Permanent(stream.describe_oversize(size + _HEADER_BYTES))
        elif key in rejected:
            results[index] = rejected[key]
        if key and results[index] and key not in rejected:
            rejected[key] = build_overtaking_error(frames[index])
    return deque(queued for queued in queue if results[queued[0]] is None)


def _peek_batch(queue: deque[tuple[int, Outgoing]], limit: int) -> list[Outgoing]:
    batch = []
    size = 0
    for _, message in queue:
        batch.append(message)
        size += len(message.data)
        if len(batch) >= limit or size >= _BATCH_BYTES:
            break
    return batch


async def _write(
    stream: Stream, batch: list[Outgoing], fence: FencedWriter | None, value: str | None
) -> None:
    """Store the messages that are new. The server rejects a whole batch for one duplicate."""
    while batch or fence:
        try:
            await (fence.write(*batch, value=value) if fence else stream.write(*batch))
        except ApiError as error:
            if error.number not in (_HAS_DUPLICATE, _UNSUPPORTED_HEADER):
                raise
            new = await _drop_duplicates(stream, batch)
            if error.number == _UNSUPPORTED_HEADER:  # NATS 2.12.0 takes no ids in a batch
                new = [message._replace(headers=None) for message in new]
            if new == batch:
                raise
            batch = new
        else:
            return


async def _drop_duplicates(stream: Stream, batch: list[Outgoing]) -> list[Outgoing]:
    by_id: dict[str, Outgoing] = {}
    for message in batch:
        by_id.setdefault((message.headers or {})[MESSAGE_ID], message)
    known = await map_concurrently(stream.is_duplicate, by_id)
    return [message for message, old in zip(by_id.values(), known, strict=True) if not old]
