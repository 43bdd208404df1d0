"""Store an outbox relay's batches in a broker, in order per channel and with checkpoints."""

from __future__ import annotations

import secrets
from collections import deque
from itertools import count
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec

from tidegate.checkpoints import Append, ChannelNames, Checkpoint, CheckpointStore, partition_of
from tidegate.errors import BrokerUnavailable, InvalidChannelName, InvalidEvent, UnknownNamespace
from tidegate.gateway.brokers.base import HistoryPolicy, PublishError, PublishRequest, PublishResult
from tidegate.gateway.brokers.features import supports
from tidegate.gateway.brokers.memory import MemoryBroker, keep_seconds
from tidegate.gateway.names import is_channel_name
from tidegate.gateway.publish.publishing import Publishable, encode_request
from tidegate.gateway.publish.reauthorization import REAUTHORIZE, REQUEST_ID
from tidegate.gateway.publish.side_effects import SIDE_EFFECT
from tidegate.gateway.wire.gaps import GAP, encode_gap

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Container, Sequence

    from tidegate.gateway.brokers.base import Broker
    from tidegate.gateway.namespaces import Namespaces


UNAVAILABLE: Final = "broker_unavailable"
_PARTITIONS: Final = 128
"""A multiple of every broker's partition count."""
_CHUNK_EVENTS: Final = 1000
_CHUNK_BYTES: Final = 8 * 1024 * 1024


class _InChannel(Protocol):
    @property
    def channel(self) -> str: ...


type _Results = list[PublishResult | PublishError]

Errors = list[list[PublishError | None]]
"""For each item of each append, ``None`` if it was stored."""


class RelayedEvent(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """An event and its idempotency key. Without a type, it is a gap."""

    channel: str
    key: str
    type: str | None = None
    data: msgspec.Raw = msgspec.field(default_factory=lambda: msgspec.Raw(b"null"))
    reauthorize: bool = False
    side_effect: int = 0
    request_id: str = ""

    def build_meta(self) -> dict[str, Any] | None:
        """Return the metadata that carries its marks, if it has any."""
        meta: dict[str, Any] = {}
        if self.reauthorize:
            meta[REAUTHORIZE] = True
        if self.side_effect:
            meta[SIDE_EFFECT] = self.side_effect
        if self.request_id:
            meta[REQUEST_ID] = self.request_id
        return meta or None


class RelayStatus(msgspec.Struct, frozen=True, rename="camel"):
    """A destination's checkpoints. Its ``identity`` is empty if unknown, null if unreachable."""

    checkpoints: list[Checkpoint | None] = []
    identity: str | None = ""
    cursor_lifetime: float = 0.0


class BrokerAppender:
    """Appends to one started broker.

    Args:
        broker: the destination.
        namespaces: channel options.
        max_event_bytes: the size limit of events, but not of gaps.
        clock: returns Unix time.
        publish: publishes where there are no checkpoints.
        intercepted: ``publish`` is application code, which must see every event.
        record: called with the results of events that bypass ``publish``.
        watch: called with those of them that no checkpoint covers, to detect their loss.
    """

    def __init__(
        self,
        broker: Broker,
        namespaces: Namespaces,
        *,
        max_event_bytes: int,
        clock: Callable[[], float],
        publish: Callable[[Sequence[PublishRequest]], Awaitable[_Results]],
        intercepted: bool = False,
        record: Callable[[_Results], None] | None = None,
        watch: Callable[[Sequence[PublishRequest], _Results], None] | None = None,
    ) -> None:
        self._broker = broker
        self._namespaces = namespaces
        self._max_event_bytes = max_event_bytes
        self._clock = clock
        self._publish = publish
        self._intercepted = intercepted
        self._record = record
        self._watch = watch
        self._nonce = secrets.token_hex(8)

    @property
    def store(self) -> CheckpointStore[PublishRequest, PublishResult | PublishError] | None:
        """The broker, if it keeps checkpoints and appending skips no application code."""
        broker: Any = self._broker
        if self._intercepted or not supports(broker, "keeps_checkpoints"):
            return None
        # `append` does not call `publish`, so it would bypass a subclass that overrides only
        # `publish`.
        owner = next(base for base in type(broker).__mro__ if "append" in vars(base))
        return None if overrides(broker, owner, "publish") else broker

    async def read_status(self, source: str) -> RelayStatus:
        """Read a relay's checkpoints, or raise `BrokerUnavailable`."""
        broker: Any = self._broker
        found: list[Checkpoint | None] = []
        if supports(broker, "keeps_checkpoints"):
            found = await broker.read_checkpoints(source)
        identity: str | None = ""
        if not broker.capabilities.shared:
            identity = self._nonce
        elif found:
            identity = None if found[0] is None else found[0].store
        checkpoints = [] if self.store is None else found
        return RelayStatus(checkpoints, identity, cursor_lifetime(self._namespaces))

    async def list_channels(self, cursor: str) -> ChannelNames:
        """Return a page of the channels that a relay can append to; see `CheckpointStore`."""
        if (store := self.store) is None:
            raise BrokerUnavailable("this gateway's broker keeps no checkpoints")
        page = await store.list_channels(cursor)
        # A gap in another application's namespace would trim that history to the default size.
        unknown = set(self._namespaces.unknown(page.names))
        names = [name for name in page.names if is_channel_name(name) and name not in unknown]
        return ChannelNames(names, page.cursor)

    async def append(
        self,
        source: str,
        appends: Sequence[Append[RelayedEvent]],
        denied: Container[str] = (),
        check: Callable[[RelayedEvent], None] | None = None,
    ) -> Errors:
        """See `CheckpointStore.append`. An event that can never be stored has ``invalid_event``.

        ``check`` rejects further events by raising `InvalidEvent`.
        """
        now_ms = int(self._clock() * 1000)
        encoded = [
            Append(
                [
                    self._encode(item, now_ms, denied, check or _check_encoding)
                    for item in append.items
                ],
                append.partition,
                append.expected,
                append.value,
            )
            for append in appends
        ]

        async def send(chunk: Sequence[Append[PublishRequest]]) -> Errors:
            if (store := self.store) is None:
                return [await self._append_unchecked(append) for append in chunk]
            results = await store.append(source, chunk)
            for append, some in zip(chunk, results, strict=True):
                if self._record is not None:
                    self._record(some)
                if self._watch is not None and append.expected is None:
                    self._watch(append.items, some)
            return [_keep_errors(some) for some in results]

        # Brokers with checkpoints pace their own deliveries, and `publish` paces the others.
        return await append_in_chunks(
            encoded, send, lambda request: len(request.payload), _CHUNK_EVENTS, _CHUNK_BYTES
        )

    def _encode(
        self,
        item: RelayedEvent,
        now_ms: int,
        denied: Container[str],
        check: Callable[[RelayedEvent], None],
    ) -> PublishRequest | PublishError:
        channel = item.channel
        if item.type is None and not is_channel_name(channel):
            return _encode_placeholder(channel)
        if channel in denied:
            code = "invalid_event" if item.type is None else "access_denied"
            problem = f"no permission to publish to {channel}"
            return PublishError(channel=channel, code=code, error=problem)
        if item.type is None:
            return encode_gap(channel, item.key, self._namespaces, now_ms)
        event = Publishable(
            channel=channel,
            type=item.type,
            data=item.data,
            idempotency_key=item.key,
            meta=item.build_meta(),
        )
        try:
            check(item)
            return encode_request(event, channel, self._namespaces, now_ms, self._max_event_bytes)
        except UnknownNamespace as error:
            return PublishError(channel=channel, code="unknown_namespace", error=str(error))
        except (InvalidEvent, InvalidChannelName) as error:
            return PublishError(channel=channel, code="invalid_event", error=str(error))

    async def _append_unchecked(self, append: Append[PublishRequest]) -> list[PublishError | None]:
        async def send(requests: Sequence[PublishRequest]) -> list[PublishError | None]:
            return _keep_errors(await self._publish(requests))

        if append.expected is not None:
            problem = "this gateway's broker keeps no checkpoints"
            return [
                PublishError(channel=item.channel, code=UNAVAILABLE, error=problem)
                for item in append.items
            ]
        # Any `publish` but the memory broker's may store an event after an earlier event of its
        # channel has failed.
        if self._intercepted or overrides(self._broker, MemoryBroker, "publish"):
            return await send_in_rounds(append.items, send)
        return await send(append.items)


async def append_in_chunks[ItemT: _InChannel](
    appends: Sequence[Append[ItemT | PublishError]] | Sequence[Append[ItemT]],
    send: Callable[[Sequence[Append[ItemT]]], Awaitable[Errors]],
    size_of: Callable[[ItemT], int],
    max_items: int,
    max_bytes: int,
) -> Errors:
    """Split appends into chunks that intermediate checkpoints link, and send one at a time.

    An item that is a `PublishError` fails in its place.
    """
    states = [_Progress(append) for append in appends]
    unfinished = states
    while unfinished := [state for state in unfinished if state.waiting or state.only_checkpoint]:
        # The appends of the next chunk, each with the number of its items that fit.
        taken: list[tuple[_Progress[ItemT], int]] = []
        items = size = 0
        for state in unfinished:
            before = items
            size += state.overhead
            for _, item in state.waiting:
                size += size_of(item)
                is_first = items == 0 and not taken  # always sent, however large it is
                if not is_first and (items >= max_items or size > max_bytes):
                    break
                items += 1
            if state.waiting and items == before:
                break  # none of its items fits
            if not state.waiting and taken and size > max_bytes:
                break  # its checkpoint alone does not fit
            taken.append((state, items - before))
        chunk = [state.build_chunk(length) for state, length in taken]
        for (state, _), sent, errors in zip(taken, chunk, await send(chunk), strict=True):
            state.record(sent, errors)
    return [state.errors for state in states]


class _Progress[ItemT: _InChannel]:
    """The state of one append that is sent in chunks."""

    def __init__(self, append: Append[ItemT | PublishError] | Append[ItemT]) -> None:
        self._append = append
        # The checkpoint that the next chunk must find. Each stored chunk replaces it.
        self._expected = append.expected
        # By channel, the first item that failed before any send. Its later items fail with it.
        self._failed: dict[str, PublishError] = {}
        # It has no items, but a checkpoint to store. Cleared by `record`.
        self.only_checkpoint = not append.items and append.expected is not None
        self.overhead = len(append.value) + len(append.expected.value) if append.expected else 0
        self.errors: list[PublishError | None] = [None] * len(append.items)
        self.waiting: list[tuple[int, ItemT]] = []
        for index, item in enumerate(append.items):
            if isinstance(item, PublishError):
                self.errors[index] = self._failed.setdefault(item.channel, item)
            elif item.channel in self._failed:
                self.errors[index] = self._failed[item.channel]
            else:
                self.waiting.append((index, item))

    def build_chunk(self, length: int) -> Append[ItemT]:
        value = self._append.value
        # The final checkpoint says that every item is stored, so no other chunk may carry it.
        completes_append = not self._failed and length >= len(self.waiting)
        if self._expected is not None and not completes_append:
            value = self._expected.intermediate().value
        items = [item for _, item in self.waiting[:length]]
        return Append(items, self._append.partition, self._expected, value)

    def record(self, sent: Append[ItemT], errors: Sequence[PublishError | None]) -> None:
        self.only_checkpoint = False
        done = self.waiting[: len(sent.items)]
        self.waiting = self.waiting[len(sent.items) :]
        failed: dict[str, PublishError] = {}
        for (index, item), error in zip(done, errors, strict=True):
            if error is not None:
                self.errors[index] = failed.setdefault(item.channel, error)
        if not failed:
            self._expected = self._expected and Checkpoint(self._expected.store, sent.value)
            return
        cause = next(iter(failed.values()))
        is_outage = all(error and error.code == UNAVAILABLE for error in errors)
        # After a failure the checkpoint is unknown, so no further chunk can be linked. Without a
        # checkpoint, the other channels continue unless the broker is unavailable.
        stopped = self._expected is not None or is_outage
        for index, item in self.waiting:
            if item.channel in failed:
                self.errors[index] = failed[item.channel]
            elif stopped:
                problem = f"not sent, because an earlier event failed: {cause.error}"
                self.errors[index] = PublishError(
                    channel=item.channel, code=UNAVAILABLE, error=problem
                )
        self.waiting = [(index, item) for index, item in self.waiting if self.errors[index] is None]


async def send_in_rounds[ItemT: _InChannel, ErrorT](
    items: Sequence[ItemT], send: Callable[[list[ItemT]], Awaitable[Sequence[ErrorT | None]]]
) -> list[ErrorT | None]:
    """Send one item per channel at a time, for destinations that continue after a failure."""
    errors: list[ErrorT | None] = [None] * len(items)
    channels: dict[str, deque[int]] = {}
    for index, item in enumerate(items):
        channels.setdefault(item.channel, deque()).append(index)
    queues = list(channels.values())
    while queues := [queue for queue in queues if queue]:
        results = await send([items[queue[0]] for queue in queues])
        for queue, error in zip(queues, results, strict=True):
            errors[queue.popleft()] = error
            while error is not None and queue:
                errors[queue.popleft()] = error
    return errors


def cursor_lifetime(namespaces: Namespaces) -> float:
    """Return the longest time for which an unused channel keeps its epoch, in seconds."""
    return max(
        max(keep_seconds(namespace.policy), namespace.snapshot_ttl) for namespace in namespaces
    )


def overrides(instance: object, base: type, *names: str) -> bool:
    """Return whether any of an object's named methods is not that of ``base``."""
    return any(
        getattr(getattr(instance, name, None), "__func__", None) is not getattr(base, name)
        for name in names
        if hasattr(base, name)
    )


def _check_encoding(item: RelayedEvent) -> None:
    """Reject bytes that would make a history unreadable. `Raw` checks only the syntax."""
    try:
        str(item.data, "utf-8")
    except UnicodeDecodeError as error:
        raise InvalidEvent("invalid_data", f"the event is not valid UTF-8: {error}") from None


def _encode_placeholder(channel: str) -> PublishRequest:
    """Stand in for the gap of an invalid name, so that a result confirms the checkpoint.

    It goes to an internal channel of the same partition, which retains nothing.
    """
    wanted = partition_of(channel, _PARTITIONS)
    names = (f"$void:{number}" for number in count())
    name = next(candidate for candidate in names if partition_of(candidate, _PARTITIONS) == wanted)
    return PublishRequest(
        channel=name, type=GAP, payload=b'{"data":null}', policy=HistoryPolicy(size=0)
    )


def _keep_errors(results: _Results) -> list[PublishError | None]:
    return [result if isinstance(result, PublishError) else None for result in results]
