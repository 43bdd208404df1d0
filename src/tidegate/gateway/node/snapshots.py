"""Fetch snapshots from the broker, an application callback or a webhook."""

from __future__ import annotations

import asyncio
import inspect
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Final

import msgspec

from tidegate._internal.serialization import MAX_DEPTH, is_too_deep, repair_json
from tidegate.channel.event import encode_json
from tidegate.gateway.access.fetch import Fetcher
from tidegate.gateway.brokers.base import Snapshot
from tidegate.gateway.wire.position import is_position

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from tidegate.gateway.brokers.base import Broker, Head
    from tidegate.gateway.namespaces import Namespace


_WEBHOOK_SECONDS: Final = 5.0
_MAX_BYTES: Final = 16 * 1024 * 1024


async def fetch_snapshot(broker: Broker, options: Namespace, channel: str) -> Snapshot | None:
    """Fetch a channel's snapshot, if any, from the source its namespace configures.

    A computed state without a position gets the head from just before the provider was called.

    Raises:
        BrokerUnavailable: the broker is unreachable.
        MissingExtra: a webhook needs httpx.
        Exception: the provider failed.
    """
    source = options.snapshot
    if source is None:
        return None
    if source == "stored":
        stored = await broker.get_snapshot(channel)
        if stored is None:
            return None
        return msgspec.structs.replace(stored, state=strip_line_breaks(stored.state))
    head = (await broker.heads([channel]))[channel]
    if isinstance(source, str):
        snapshot = await _from_webhook(source, channel, head)
        return None if snapshot is None else await _validate_position(broker, channel, snapshot)
    computed = source(channel)
    if inspect.isawaitable(computed):
        computed = await _await_provider(computed)
    if computed is None:
        return None
    return await _validate_position(broker, channel, _build_snapshot(computed, head))


async def _await_provider(computed: Awaitable[Any]) -> Any:
    """Await a provider's result, treating a cancellation inside it as a provider failure."""
    try:
        return await computed
    except asyncio.CancelledError:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise RuntimeError("the snapshot provider was cancelled") from None


async def _validate_position(broker: Broker, channel: str, snapshot: Snapshot) -> Snapshot:
    """Raise `TypeError` or `ValueError` if the position is malformed or ahead of the head."""
    position = snapshot.position
    if not isinstance(position, str):
        raise TypeError(f"a snapshot's position must be a string, not {type(position).__name__}")
    if position and not is_position(position):
        raise ValueError(f"a snapshot's position must be an event id, not {position[:40]!r}")
    # Reread the head: events may have been published while the state was computed.
    head = (await broker.heads([channel]))[channel]
    if head.epoch == snapshot.epoch and position > head.position:
        raise ValueError("a snapshot's position is ahead of the channel's newest event")
    return snapshot


def strip_line_breaks(state: bytes) -> bytes:
    """Remove line breaks from raw JSON, because they would end the SSE data line.

    Raises:
        ValueError: the JSON is malformed. Input without line breaks is not validated.
    """
    if b"\n" not in state and b"\r" not in state:
        return state
    # Reformat without decoding, to preserve numbers exactly.
    return msgspec.json.format(state, indent=-1)


def _build_snapshot(computed: Any, head: Head) -> Snapshot:
    state = computed
    position = head.position
    if isinstance(computed, tuple):
        if len(computed) not in {1, 2}:
            raise TypeError(
                "a snapshot provider must return None, the state, (state,) or (state, position), "
                f"not a tuple of {len(computed)}"
            )
        state, position = (*computed, head.position)[:2]
    return Snapshot(
        state=strip_line_breaks(encode_json(state)), position=position, epoch=head.epoch
    )


class _WebhookResponse(msgspec.Struct):
    state: msgspec.Raw
    position: str | None = None


async def _from_webhook(url: str, channel: str, head: Head) -> Snapshot | None:
    """POST the channel and its head to ``url``, which returns 200 with a state, or 204."""
    request = {"channel": channel, "epoch": head.epoch, "position": head.position}
    async with aclosing(Fetcher(url, seconds=_WEBHOOK_SECONDS, max_bytes=_MAX_BYTES)) as fetcher:
        status, body = await fetcher.request("POST", request, statuses=range(200, 300))
    if status == 204:
        return None
    body = repair_json(body)
    if is_too_deep(body):
        raise ValueError(f"the snapshot webhook's response nests more than {MAX_DEPTH} levels deep")
    response = msgspec.json.decode(body, type=_WebhookResponse)
    return Snapshot(
        # Re-encode to remove line breaks.
        state=msgspec.json.encode(msgspec.json.decode(response.state)),
        position=head.position if response.position is None else response.position,
        epoch=head.epoch,
    )
