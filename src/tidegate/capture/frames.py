"""Turns a channel, a type and data into an outbox row."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec import Raw
from msgspec.structs import replace

from tidegate.capture.channels import check_explicit_name, encode_channel
from tidegate.channel.event import encode_json
from tidegate.channel.names import event_type_problem
from tidegate.errors import InvalidEvent, UnknownPayload
from tidegate.events.model.declaration import RawEvent
from tidegate.events.outbox.writer import build_row
from tidegate.events.publish.publisher import Options, Preparer, encode_frame
from tidegate.gateway.publish.reauthorization import REAUTHORIZE, REQUEST_ID
from tidegate.gateway.publish.side_effects import SIDE_EFFECT, choose_mark, choose_request_id

if TYPE_CHECKING:
    from tidegate.events.transports.base import Frame


_PREPARER: Final = Preparer("live", ())


class LiveEvent(NamedTuple):
    """An event as the application names it. It compares equal to a plain tuple."""

    channel: str
    type: str
    data: Any = None


def build_explicit_frame(event: LiveEvent, *, reauthorize: bool = False) -> Frame:
    """Like `build_frame`, for an event that the application publishes by hand."""
    check_explicit_name(event.channel)
    try:
        body = encode_json(event.data)  # no handler reads it, so it need not suit one
    except ValueError as error:
        raise UnknownPayload(event.type, f"it cannot be written as JSON: {error}") from error
    return build_frame(event._replace(data=Raw(body)), reauthorize=reauthorize)


def build_frame(event: LiveEvent, *, reauthorize: bool = False) -> Frame:
    """Validate and encode an event. Its key is its channel, which keeps a channel in order.

    Raises:
        InvalidChannelName: the channel is invalid.
        InvalidEventType: the type is invalid.
        InvalidEvent: the type is reserved.
        UnknownPayload: the data cannot be encoded as JSON.
        PayloadTooLarge: the data exceeds 1 MiB.
    """
    channel = encode_channel(event.channel)
    headers = {REAUTHORIZE: "true"} if reauthorize else {}
    if reauthorize and (request_id := choose_request_id()):
        headers[REQUEST_ID] = request_id
    if mark := choose_mark(event.type, reauthorize=reauthorize):
        headers[SIDE_EFFECT] = str(mark)
    options = Options(key=channel, headers=headers or None)
    envelope = _PREPARER.envelope(RawEvent(event.type, event.data), options)
    assert envelope is not None  # noqa: S101 - only middleware drops events
    if (problem := event_type_problem(event.type)) is not None:
        raise InvalidEvent(*problem)
    return replace(encode_frame(envelope), channels=(channel,))


def build_outbox_row(frame: Frame) -> dict[str, Any]:
    """Return the frame's columns in ``tidegate_outbox``, except ``id`` and ``created_at``."""
    return build_row(frame, ["live"])
