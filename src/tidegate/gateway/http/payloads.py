"""Request and response bodies of the channel routes.

A request is fully validated before it has any effect. The parsers raise `BadInput`.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

import msgspec
from msgspec import UNSET, UnsetType

from tidegate.errors import InvalidChannelName, InvalidEvent
from tidegate.gateway.access.grant import SESSION
from tidegate.gateway.brokers.base import HISTORY_LIMIT, PublishResult
from tidegate.gateway.names import checked_name
from tidegate.gateway.publish.publishing import checked_tags
from tidegate.gateway.subscription.stream_request import StreamRequest
from tidegate.gateway.wire.cursor import CursorWriter, epoch_hash, make_slot, name_hash
from tidegate.gateway.wire.position import is_position
from tidegate.stream.requests import BadInput, decoded, is_raw_format, shown

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from starlette.datastructures import QueryParams

    from tidegate.gateway.brokers.base import PublishError


MAX_ITEMS: Final = 1000
MAX_TICKET_SECONDS: Final = 86400
MAX_PUBLISH_BYTES: Final = 16 * 1024 * 1024
"""Like `MAX_ITEMS`, a per-request limit that counts an event once per target channel."""

_DEFAULT_PAGE: Final = 100
_NUMBER = re.compile(r"[0-9]{1,16}", re.ASCII)


# -- bodies --------------------------------------------------------------------------------


class StreamBody(msgspec.Struct, forbid_unknown_fields=True, rename="camel"):
    """The body of ``POST /v1/stream``, with the same fields as the ``GET`` query."""

    channel: str | list[str] | None = None
    channels: list[str] | None = None
    last_event_id: str | None = None
    tail: int | None = None
    from_: Literal["beginning"] | None = msgspec.field(default=None, name="from")
    tags: dict[str, str] | str | list[str] | None = None
    format: Annotated[str, msgspec.Meta(extra_json_schema={"enum": ["envelope", "raw"]})] = (
        "envelope"
    )

    @property
    def names(self) -> list[str]:
        """The names from ``channel`` or ``channels``."""
        if isinstance(self.channel, str):
            return [self.channel]
        return self.channel or self.channels or []


class PublishBody(msgspec.Struct, gc=False, forbid_unknown_fields=True, rename="camel"):
    """One event of ``POST /v1/publish``, for one channel or for several."""

    type: str
    channel: str | None = None
    channels: list[str] | None = None
    data: Any = None
    idempotency_key: str | None = None
    meta: dict[str, Any] | None = None
    tags: dict[str, str] | None = None
    version: int | float | None = None

    @property
    def targets(self) -> list[str]:
        """The target channels."""
        return [self.channel] if self.channel is not None else self.channels or []


class SnapshotBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of ``PUT /v1/channels/{channel}/snapshot``."""

    state: Any
    position: str | None = None


class TicketBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of ``POST /v1/tickets``: the channels and a lifetime in seconds."""

    channels: list[str]
    ttl: int | float = 3600


# -- responses -----------------------------------------------------------------------------


class ErrorAnswer(msgspec.Struct):
    """An error with a human-readable message and a machine-readable code."""

    error: str
    code: str


class PublishOutcome(msgspec.Struct, gc=False):
    """An event's stored position, or the error if storing it was not confirmed."""

    channel: str
    id: str | UnsetType = UNSET
    epoch: str | UnsetType = UNSET
    duplicate: bool | UnsetType = UNSET
    suppressed: bool | UnsetType = UNSET
    error: str | UnsetType = UNSET
    code: str | UnsetType = UNSET


class PublishAnswer(msgspec.Struct):
    """One result for each event and channel, in the order of the request."""

    results: list[PublishOutcome]


class WireEvent(msgspec.Struct, omit_defaults=True):
    """An event's envelope in histories and streams."""

    id: str
    v: int
    type: str
    channel: str
    epoch: str
    prev: str
    data: Any
    meta: dict[str, Any] = msgspec.field(name="_meta")
    tags: dict[str, str] | None = None
    version: int | None = None
    published_at: int | None = msgspec.field(default=None, name="publishedAt")


class HistoryAnswer(msgspec.Struct):
    """A page of a channel's history, oldest first."""

    events: list[WireEvent]
    epoch: str
    position: str
    complete: bool


class StoredAnswer(msgspec.Struct):
    """The position and cursor of a stored snapshot."""

    position: str
    epoch: str
    cursor: str


class SnapshotAnswer(msgspec.Struct):
    """A channel's full state and the cursor to resume from."""

    state: Any
    position: str
    epoch: str
    cursor: str


class RemovedAnswer(msgspec.Struct):
    """The empty head of a channel's new epoch."""

    channel: str
    epoch: str
    position: str


class TicketAnswer(msgspec.Struct):
    """A value for ``?ticket=`` and its expiry in Unix time."""

    ticket: str
    expires: int


_stream = msgspec.json.Decoder(StreamBody)
_publish = msgspec.json.Decoder(PublishBody | list[PublishBody])
_snapshot = msgspec.json.Decoder(SnapshotBody)
_ticket = msgspec.json.Decoder(TicketBody)


# -- reading -------------------------------------------------------------------------------


def parse_stream_query(
    query: QueryParams, cursor: str | None, *, max_channels: int
) -> StreamRequest:
    """Parse the query of ``GET /v1/stream``, ignoring unknown parameters."""
    values: dict[str, list[str]] = {}  # each `getlist` would scan the whole query
    for name, value in query.multi_items():
        values.setdefault(name, []).append(value)
    tail = _get_single("tail", values.get("tail", ()))
    start = _get_single("from", values.get("from", ()))
    if start not in {None, "beginning"}:
        raise BadInput("invalid_from", "from must be 'beginning'")
    return _request(
        values.get("channel", ()),
        cursor,
        tail=None if tail is None else _number("tail", tail, 0, HISTORY_LIMIT),
        from_beginning=start is not None,
        tags=_parse_query_tags(values.get("tags", ())),
        raw=is_raw_format(values.get("format", ())),
        max_channels=max_channels,
    )


def parse_stream_body(body: bytes, cursor: str | None, *, max_channels: int) -> StreamRequest:
    """Parse the body of ``POST /v1/stream``. A header ``cursor`` overrides the body's."""
    requested = decoded(_stream, body)
    if (requested.channel is None) == (requested.channels is None):
        raise BadInput("invalid_body", "give either channel or channels")
    if requested.tail is not None and not 0 <= requested.tail <= HISTORY_LIMIT:
        raise _out_of_range("tail", 0, HISTORY_LIMIT)
    return _request(
        requested.names,
        cursor or requested.last_event_id or None,
        tail=requested.tail,
        from_beginning=requested.from_ is not None,
        tags=_parse_body_tags(requested.tags),
        raw=is_raw_format([requested.format]),
        max_channels=max_channels,
    )


def parse_publish(body: bytes) -> list[PublishBody]:
    """Parse an event or an array of events. Their content is validated when encoding."""
    given = decoded(_publish, body)
    items = given if isinstance(given, list) else [given]
    count = len(items)
    for item in items:
        if (item.channel is None) == (item.channels is None):
            raise BadInput("invalid_body", "an event needs either channel or channels")
        if item.channels is not None:
            if not item.channels:
                raise BadInput("channel_required", "channels must not be empty")
            item.channels = list(dict.fromkeys(item.channels))
            count += len(item.channels) - 1
        if type(item.version) is float and item.version.is_integer():
            # JSON Schema treats 1.0 as an integer. Other floats are rejected when encoding.
            item.version = int(item.version)
    if count > MAX_ITEMS:
        raise BadInput(
            "too_many_events", f"one request can publish at most {MAX_ITEMS} events, not {count}"
        )
    return items


def parse_snapshot(body: bytes) -> SnapshotBody:
    """Parse a snapshot upload."""
    snapshot = decoded(_snapshot, body)
    if snapshot.position is not None:
        _check_position(snapshot.position)
    return snapshot


def parse_ticket(body: bytes, *, max_channels: int) -> TicketBody:
    """Parse a ticket request for channels or ``session/ID`` names."""
    requested = decoded(_ticket, body)
    if not 1 <= requested.ttl <= MAX_TICKET_SECONDS:
        raise BadInput("invalid_ttl", f"ttl must be 1 to {MAX_TICKET_SECONDS} seconds")
    requested.channels = _names(requested.channels, max_channels, also=SESSION)
    return requested


def parse_history_query(query: QueryParams) -> tuple[str | None, int]:
    """Return a history page's ``after`` and ``limit``."""
    after = one_of(query, "after") or None
    if after is not None:
        _check_position(after)
    return after, page_limit(query)


def parse_presence_query(query: QueryParams) -> tuple[str, int]:
    """Return the cursor and size of a presence page. ``?count=1`` makes the size 0."""
    count = one_of(query, "count")
    limit = page_limit(query)
    if count not in {None, "0", "1", "true", "false"}:
        raise BadInput("invalid_count", f"count must be 1 or 0, not {shown(count or '')}")
    return one_of(query, "after") or "", 0 if count in {"1", "true"} else limit


def page_limit(query: QueryParams) -> int:
    """Return the ``limit`` parameter or the default page size."""
    limit = one_of(query, "limit")
    return _DEFAULT_PAGE if limit is None else _number("limit", limit, 1, HISTORY_LIMIT)


def one_of(query: QueryParams, name: str) -> str | None:
    """Return a query parameter that must not be repeated."""
    return _get_single(name, query.getlist(name))


def _get_single(name: str, values: Sequence[str]) -> str | None:
    if len(values) > 1:
        raise BadInput(f"invalid_{name}", f"{name} is given more than once")
    return values[0] if values else None


# -- writing -------------------------------------------------------------------------------


def outcome(result: PublishResult | PublishError) -> PublishOutcome:
    """Convert a broker's result to its HTTP representation."""
    if not isinstance(result, PublishResult):
        return PublishOutcome(channel=result.channel, error=result.error, code=result.code)
    return PublishOutcome(
        result.channel, result.position, result.epoch, result.duplicate, result.suppressed or UNSET
    )


def channel_cursor(channel: str, epoch: str, position: str) -> str:
    """Return the cursor of a stream of one channel at a position."""
    return CursorWriter([make_slot(name_hash(channel), epoch_hash(epoch), position)]).text()


# -- helpers -------------------------------------------------------------------------------


def _request(
    channels: Iterable[str],
    cursor: str | None,
    *,
    tail: int | None,
    from_beginning: bool,
    tags: Mapping[str, str] | None,
    raw: bool,
    max_channels: int,
) -> StreamRequest:
    names = tuple(_names(channels, max_channels))
    if tail is not None and from_beginning:
        raise BadInput("invalid_from", "give either tail or from, not both")
    return StreamRequest(
        channels=names, cursor=cursor, tail=tail, from_beginning=from_beginning, tags=tags, raw=raw
    )


def _names(channels: Iterable[str], max_channels: int, *, also: str = "") -> list[str]:
    names = list(dict.fromkeys(channels))
    if not names:
        raise BadInput("channel_required", "at least one channel is required")
    if len(names) > max_channels:
        raise BadInput(
            "too_many_channels",
            f"a stream can have at most {max_channels} channels, not {len(names)}",
        )
    for name in names:
        try:
            checked_name(name.removeprefix(also))
        except InvalidChannelName as error:
            raise BadInput("invalid_channel", str(error)) from None
    return names


def _number(name: str, text: str, low: int, high: int) -> int:
    # int() accepts non-ASCII digits and is slow on long input.
    if _NUMBER.fullmatch(text) is None or not low <= int(text) <= high:
        raise _out_of_range(name, low, high)
    return int(text)


def _out_of_range(name: str, low: int, high: int) -> BadInput:
    return BadInput(f"invalid_{name}", f"{name} must be an integer from {low} to {high}")


def _check_position(text: str) -> None:
    if not is_position(text):
        raise BadInput("invalid_position", f"{shown(text)} is not a valid position")


def _parse_query_tags(values: Sequence[str]) -> dict[str, str] | None:
    """Read ``?tags=k:v``, repeated or separated by commas."""
    tags: dict[str, str] = {}
    for pair in (pair for value in values for pair in value.split(",")):
        key, colon, value = pair.partition(":")
        if not colon:
            raise BadInput("invalid_tags", f"tags must have the form key:value, not {shown(pair)}")
        if tags.setdefault(key, value) != value:
            raise BadInput("invalid_tags", f"the tag {shown(key)} has two values")
    return _validate_tags(tags) if tags else None


def _parse_body_tags(tags: Mapping[str, str] | str | list[str] | None) -> dict[str, str] | None:
    """Parse a body's tags, given as an object or in query syntax."""
    if isinstance(tags, str):
        return _parse_query_tags([tags])
    if isinstance(tags, list):
        return _parse_query_tags(tags)
    return _validate_tags(tags) if tags else None


def _validate_tags(tags: Mapping[str, str]) -> dict[str, str]:
    try:
        return checked_tags(tags)
    except InvalidEvent as error:
        raise BadInput(error.code, error.problem) from None
