"""Pages of history. The leader's last record fixes the head and which events are retained."""

from __future__ import annotations

import time
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Final

import msgspec

from tidegate.gateway.brokers.base import PAGE_BYTES, HistoryPage
from tidegate.gateway.brokers.nats.records import decode_record, first_sequence

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from tidegate.gateway.brokers.base import Publication
    from tidegate.gateway.brokers.nats.records import Record
    from tidegate.gateway.brokers.nats.store import ChannelStore


_MAX_LINKS: Final = 32  # per page, because each is a round trip
_LINK_COST: Final = 500  # a request costs the server as much as a scan of this many messages
_NEAR_SECONDS: Final = 0.002  # a shorter round trip matters less than a request's cost
_SCAN_SECONDS: Final = 1e-6  # a low estimate of the time to scan one message
_READ_RECORDS: Final = 256
_READ_BYTES: Final = 256 * 1024


async def read_page(
    store: ChannelStore, channel: str, after: str | None, limit: int, *, newest_first: bool
) -> HistoryPage:
    """See `Broker.history`. A page ends early where records were deleted from the middle."""
    last = await store.load_and_renew(channel)
    head = last.state.head
    kept = last.state.count_kept(time.time())
    # The epoch's first events have left the history, although their records may still exist.
    dropped = last.state.count - kept
    page: list[Publication] = []
    starts_at_head = not newest_first and (after or "") >= head.position
    if not kept or starts_at_head:
        return HistoryPage(publications=page, head=head, complete=True)
    walk = _walk_backward if newest_first else _walk_forward
    size = 0
    async with aclosing(walk(store, channel, last, after, dropped)) as records:
        async for record in records:
            if record.state.epoch != head.epoch or record.state.count <= dropped:
                continue
            retained = record.state.count - dropped  # up to this record's last event
            events = record.decode_events()[-retained:]
            for event in reversed(events) if newest_first else events:
                if after is not None and (
                    event.position >= after if newest_first else event.position <= after
                ):
                    continue
                if len(page) >= limit or size >= PAGE_BYTES or not _continues(page, event):
                    return HistoryPage(publications=page, head=head, complete=False)
                page.append(event)
                size += len(event.payload)
    complete = newest_first or not page or page[-1].position == head.position
    return HistoryPage(publications=page, head=head, complete=complete)


def _continues(page: list[Publication], event: Publication) -> bool:
    return not page or event.prev == page[-1].position or event.position == page[-1].prev


async def _walk_forward(
    store: ChannelStore, channel: str, last: Record, after: str | None, dropped: int
) -> AsyncGenerator[Record]:
    """Read the newest records by their links, and search only for older records.

    A search returns many records at once, but the server scans the other channels' messages between
    them. So the more messages there are to scan, the more links are worth their requests. But
    each link is a round trip, so those to a distant server may take no longer than that scan.
    """
    distance = last.seq - first_sequence(after or last.state.first)
    max_links = min(distance // _LINK_COST, _MAX_LINKS)
    if store.stream.round_trip > _NEAR_SECONDS:
        max_links = min(max_links, int(distance * _SCAN_SECONDS / store.stream.round_trip))
    linked: list[Record] = []  # newest first
    size = 0
    reached_start = False
    async with aclosing(_walk_backward(store, channel, last, None, dropped)) as records:
        async for record in records:
            linked.append(record)
            size += len(record.events)
            reached_start = _starts_page(record, after, dropped)
            if reached_start or len(linked) > max_links or size >= _READ_BYTES:
                break
    if not reached_start:
        async with aclosing(_search(store, channel, linked.pop(), after, dropped)) as records:
            async for record in records:
                yield record
    for record in reversed(linked):
        yield record


def _starts_page(record: Record, after: str | None, dropped: int) -> bool:
    """Return whether no earlier record has a retained event that follows ``after``."""
    events = record.decode_events()
    if not events:
        return False
    return events[0].prev <= (after or "") or record.state.count - len(events) <= dropped


async def _search(
    store: ChannelStore, channel: str, last: Record, after: str | None, dropped: int
) -> AsyncGenerator[Record]:
    seq = first_sequence(after or "")
    subject = store.subject("log", channel)
    buffer: list[Record] = []
    use_replicas = True
    while seq <= last.state.previous:
        if use_replicas and not buffer:
            found = await store.stream.read_replica(subject, seq, _READ_RECORDS, _READ_BYTES)
            with suppress(msgspec.DecodeError):
                buffer = [decode_record(message.seq, message.data) for message in reversed(found)]
            use_replicas = bool(buffer)
        # A replica's record must link to the last one read. Only the leader can confirm a gap.
        if buffer and buffer[-1].state.previous < seq:
            record = buffer[-1]
        else:
            record = await store.read(channel, seq) or last
        if record.seq >= last.seq:
            break
        yield record
        seq = record.seq + 1
        if record.state.count < dropped - _READ_RECORDS:
            seq = max(seq, await store.seek(channel, last, dropped))
        while buffer and buffer[-1].seq < seq:
            buffer.pop()
    yield last


async def _walk_backward(
    store: ChannelStore, channel: str, last: Record, before: str | None, dropped: int
) -> AsyncGenerator[Record]:
    record = last
    if before is not None and first_sequence(before) <= last.state.previous:
        record = await store.read(channel, first_sequence(before)) or last
    while record.state.count > dropped and record.seq <= last.seq:
        yield record
        earlier = await store.read(channel, record.state.previous)
        if earlier is None or earlier.seq >= record.seq:
            return
        record = earlier
