"""The OpenAPI 3.1 document of a gateway's routes."""

from __future__ import annotations

import copy
from importlib.metadata import PackageNotFoundError, version
from typing import TYPE_CHECKING, Any, Final

import msgspec

from tidegate.channel.names import RESERVED_TYPES
from tidegate.checkpoints import ChannelNames
from tidegate.gateway.brokers.base import HISTORY_LIMIT
from tidegate.gateway.cluster.base import PresencePage
from tidegate.gateway.http.admin_payloads import (
    DisconnectedAnswer,
    EventStreamList,
    LiftedAnswer,
    NodeList,
    RevokeBody,
    UnrevokeBody,
)
from tidegate.gateway.http.payloads import (
    MAX_TICKET_SECONDS,
    ErrorAnswer,
    HistoryAnswer,
    PublishAnswer,
    PublishBody,
    RemovedAnswer,
    SnapshotAnswer,
    SnapshotBody,
    StoredAnswer,
    StreamBody,
    TicketAnswer,
    TicketBody,
)
from tidegate.gateway.http.relay_routes import AppendBody, ListingBody, RelayBody
from tidegate.gateway.publish.appending import RelayStatus
from tidegate.gateway.streams.listings import ChannelList, ChannelState, StreamList

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping


_SHAPES: Final = (
    AppendBody,
    ChannelList,
    ChannelNames,
    ChannelState,
    DisconnectedAnswer,
    ErrorAnswer,
    EventStreamList,
    HistoryAnswer,
    LiftedAnswer,
    ListingBody,
    NodeList,
    PresencePage,
    PublishAnswer,
    PublishBody,
    list[PublishBody],
    RelayBody,
    RelayStatus,
    RemovedAnswer,
    RevokeBody,
    SnapshotAnswer,
    SnapshotBody,
    StoredAnswer,
    StreamBody,
    StreamList,
    TicketAnswer,
    TicketBody,
    UnrevokeBody,
)

_NAME_PATTERN: Final = "^[A-Za-z0-9._~:@|+=-]{1,200}$"
_LIMIT: Final = {"type": "integer", "minimum": 1, "maximum": HISTORY_LIMIT, "default": 100}
_POSITION_PATTERN: Final = "^([0-9A-Z_a-z~]{16})?$"
_TYPE_PATTERN: Final = "^[A-Za-z0-9._:-]{1,128}$"
_KEY_PATTERN: Final = "^[!-~]{1,256}$"
_TAGS: Final = {
    "type": "object",
    "maxProperties": 16,
    "propertyNames": {"pattern": r"^[^\s\x00-\x1f\x7f-\x9f,:]{1,128}$"},
    "additionalProperties": {"type": "string", "pattern": r"^[^\s\x00-\x1f\x7f-\x9f,]{1,128}$"},
}
_TAGS_OF_QUERY: Final = {"type": "string", "pattern": r"^[^\s,:]+:[^\s,]+(,[^\s,:]+:[^\s,]+)*$"}
_NAME: Final = {"type": "string", "pattern": _NAME_PATTERN}
_NAMES: Final = {"type": "array", "minItems": 1, "items": _NAME}
_TEXT: Final = {"type": "string", "minLength": 1}

# Constraints that are checked after decoding, so that each has its own error code.
_CONSTRAINTS: Final[dict[str, dict[str, dict[str, Any]]]] = {
    "PublishBody": {
        "type": {
            "type": "string",
            "pattern": _TYPE_PATTERN,
            "not": {"enum": sorted(RESERVED_TYPES | {"open", "error"})},
        },
        "channel": _NAME,
        "channels": _NAMES,
        "idempotencyKey": {"type": "string", "pattern": _KEY_PATTERN},
        "tags": _TAGS,
        "version": {"type": "integer", "minimum": 0, "maximum": 2**53 - 1},
    },
    "RevokeBody": {"tokenId": _TEXT, "user": _TEXT},
    "UnrevokeBody": {"tokenId": _TEXT, "user": _TEXT},
    "SnapshotBody": {"position": {"type": "string", "pattern": _POSITION_PATTERN}},
    "StreamBody": {
        "channel": {"anyOf": [_NAME, _NAMES]},
        "channels": _NAMES,
        "tail": {"type": "integer", "minimum": 0, "maximum": HISTORY_LIMIT},
        "from": {"enum": ["beginning"]},
        "tags": {"anyOf": [_TAGS, _TAGS_OF_QUERY, {"type": "array", "items": _TAGS_OF_QUERY}]},
    },
    "TicketBody": {
        "channels": {
            "type": "array",
            "minItems": 1,
            "items": {"type": "string", "pattern": _NAME_PATTERN.replace("^", "^(session/)?")},
        },
        "ttl": {"type": "number", "minimum": 1, "maximum": MAX_TICKET_SECONDS},
    },
}

_ERRORS: Final = {
    400: "The request is invalid; the code identifies the problem.",
    401: "The credentials are missing or invalid.",
    403: "Permission denied.",
    404: "The resource does not exist.",
    405: "The method is not allowed.",
    408: "Reading the request body timed out.",
    409: "The request conflicts with the stored state.",
    413: "The body is too large.",
    429: "A limit is reached. Retry after Retry-After seconds.",
    500: "Internal server error.",
    503: "The server is draining or a backend is unavailable. Retry after Retry-After seconds.",
}

_DENIALS: Final = (401, 403, 503)
"""Statuses that any authenticated route can return."""

_EVENT_STREAM: Final = (
    "An event stream. Each frame's id is the stream's cursor, which a reconnecting client sends "
    "as Last-Event-ID. An event's data is a WireEvent."
)


def document(*, server: str = "/") -> dict[str, Any]:
    """Build the document for routes mounted at the path ``server``."""
    components = _components()
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Tidegate",
            "version": _version(),
            "description": "Publish to channels, stream their events and read their history.",
        },
        "servers": [{"url": server}],
        "paths": _paths(),
        "components": {"schemas": components},
    }


def _version() -> str:
    try:
        return version("tidegate")
    except PackageNotFoundError:
        return "0"


def _components() -> dict[str, Any]:
    _, components = msgspec.json.schema_components(
        _SHAPES, ref_template="#/components/schemas/{name}"
    )
    for shape, properties in _CONSTRAINTS.items():
        known = components[shape]["properties"]
        assert properties.keys() <= known.keys()  # noqa: S101 - the structs' own names
        for name, schema in properties.items():
            known[name] = _constrained(known[name], schema)
    components["PublishBody"]["oneOf"] = [_require("channel"), _require("channels")]
    for body in ("RevokeBody", "UnrevokeBody"):
        components[body]["oneOf"] = [_require("tokenId"), _require("user")]
    components["StreamBody"]["oneOf"] = [_require("channel"), _require("channels")]
    components["StreamBody"]["not"] = _require("tail", "from")
    return components


def _constrained(known: Mapping[str, Any], schema: Mapping[str, Any]) -> dict[str, Any]:
    constrained = copy.deepcopy(dict(schema))
    if "default" not in known:
        return constrained
    # For optional fields, null is the same as absent.
    return {"anyOf": [constrained, {"type": "null"}], "default": None}


def _require(*names: str) -> dict[str, Any]:
    """Return a schema that requires these fields to be present and not null."""
    return {
        "required": list(names),
        "properties": {name: {"not": {"type": "null"}} for name in names},
    }


def _paths() -> dict[str, Any]:
    channel_path = "/v1/channels/{channel}"
    return {
        "/v1/stream": {
            "get": _operation(
                "stream",
                "Open a stream of channels.",
                _stream_response(),
                parameters=[
                    _parameter(
                        "channel",
                        "A channel's name; repeat it for several.",
                        _NAMES,
                        required=True,
                        explode=True,
                    ),
                    _parameter(
                        "lastEventId",
                        "The cursor, for clients that cannot set headers.",
                        {"type": "string"},
                    ),
                    _parameter("Last-Event-ID", "The cursor.", {"type": "string"}, where="header"),
                    _parameter(
                        "tail",
                        "Start channels that are not in the cursor with this many recent events.",
                        {"type": "integer", "minimum": 0, "maximum": HISTORY_LIMIT},
                    ),
                    _parameter("format", "raw omits the envelope.", {"enum": ["envelope", "raw"]}),
                    _parameter("ticket", "A ticket from POST /v1/tickets.", {"type": "string"}),
                    _parameter(
                        "from", "Start with the oldest retained event.", {"enum": ["beginning"]}
                    ),
                    _parameter(
                        "tags",
                        "Filter events by tags, given as comma-separated key:value pairs.",
                        _TAGS_OF_QUERY,
                    ),
                ],
                errors=(400, 403, 429, 503),
            ),
            "post": _operation(
                "streamOfBody",
                "Open a stream with its parameters in the request body.",
                _stream_response(),
                body=_ref("StreamBody"),
                parameters=[
                    _parameter("Last-Event-ID", "The cursor.", {"type": "string"}, where="header")
                ],
                errors=(400, 403, 408, 413, 429, 503),
            ),
        },
        "/v1/publish": {
            "post": _operation(
                "publish",
                "Publish one event or several; all are checked before the first is published.",
                _json_response("One result for each event and channel.", "PublishAnswer"),
                body={
                    "anyOf": [
                        _ref("PublishBody"),
                        {"type": "array", "items": _ref("PublishBody")},
                    ]
                },
                errors=(400, 408, 413, 503),
            )
        },
        "/v1/relay/status": {
            "post": _operation(
                "relayStatus",
                "Read an outbox relay's checkpoints.",
                _json_response("A checkpoint for each partition.", "RelayStatus"),
                body=_ref("RelayBody"),
                errors=(400, 408, 413),
            )
        },
        "/v1/relay/channels": {
            "post": _operation(
                "relayChannels",
                "List the broker's channels, for a relay whose database was restored.",
                _json_response("A page of names.", "ChannelNames"),
                body=_ref("ListingBody"),
                errors=(400, 408, 413),
            )
        },
        "/v1/relay/append": {
            "post": _operation(
                "relayAppend",
                "Store an outbox relay's events and gaps, and advance its checkpoints.",
                {
                    "description": "For each item of each append, null or an error.",
                    "content": {"application/json": {"schema": {"type": "array"}}},
                },
                body=_ref("AppendBody"),
                errors=(400, 408, 413),
            )
        },
        "/v1/channels": {
            "get": _operation(
                "channels",
                "List the channels that have subscribers on any node.",
                _json_response("The channels.", "ChannelList"),
            )
        },
        channel_path: {
            "parameters": [_channel()],
            "get": _operation(
                "channel",
                "Get a channel's head and subscriber count.",
                _json_response("The channel.", "ChannelState"),
                errors=(400, 503),
            ),
        },
        f"{channel_path}/history": {
            "parameters": [_channel()],
            "get": _operation(
                "history",
                "Read a page of a channel's history, oldest first.",
                _json_response("The events.", "HistoryAnswer"),
                parameters=[
                    _parameter(
                        "after",
                        "Return events after this position.",
                        {"type": "string", "pattern": _POSITION_PATTERN},
                    ),
                    _parameter(
                        "limit",
                        "The page size.",
                        _LIMIT,
                    ),
                ],
                errors=(400, 503),
            ),
            "delete": _operation(
                "removeHistory",
                "Delete a channel's events and snapshot, and start a new epoch.",
                _json_response("The empty head of the new epoch.", "RemovedAnswer"),
                errors=(400, 503),
            ),
        },
        f"{channel_path}/snapshot": {
            "parameters": [_channel()],
            "get": _operation(
                "snapshot",
                "Get a channel's snapshot and the cursor to resume from.",
                _json_response("The state.", "SnapshotAnswer"),
                errors=(400, 404, 500, 503),
            ),
            "put": _operation(
                "putSnapshot",
                "Store a channel's full state at a position, by default its head.",
                _json_response("The snapshot's position and cursor.", "StoredAnswer"),
                body=_ref("SnapshotBody"),
                errors=(400, 408, 409, 413, 503),
            ),
        },
        f"{channel_path}/presence": {
            "parameters": [_channel()],
            "get": _operation(
                "presence",
                "List the streams subscribed to a channel on all nodes.",
                _json_response("The members.", "PresencePage"),
                parameters=[
                    _parameter("after", "The previous page's next.", {"type": "string"}),
                    _parameter("limit", "The page size.", _LIMIT),
                    _parameter(
                        "count", "Return only the totals.", {"enum": ["0", "1", "true", "false"]}
                    ),
                ],
                errors=(400, 404),
            ),
        },
        "/v1/tickets": {
            "post": _operation(
                "ticket",
                "Get a ticket for an EventSource, which cannot set headers.",
                _json_response("The ticket.", "TicketAnswer"),
                body=_ref("TicketBody"),
                errors=(400, 408, 413),
            )
        },
        **_admin_paths(),
        "/v1/openapi.json": {
            "get": _operation(
                "openapi",
                "This document.",
                {
                    "description": "OpenAPI 3.1.",
                    "content": {"application/json": {"schema": {"type": "object"}}},
                },
            )
        },
    }


def _admin_paths() -> dict[str, Any]:
    ended = _json_response("The number of streams closed.", "DisconnectedAnswer")
    return {
        "/v1/nodes": {
            "get": _operation(
                "nodes", "List the live nodes.", _json_response("The nodes.", "NodeList")
            )
        },
        "/v1/streams": {
            "get": _operation(
                "streams",
                "List the open streams of all nodes, in the order of their ids.",
                _json_response("The streams.", "StreamList"),
                parameters=[
                    _parameter("after", "Return streams after this id.", {"type": "string"}),
                    _parameter("limit", "The page size.", _LIMIT),
                ],
                errors=(400, 403),
            )
        },
        "/v1/streams/{stream}/disconnect": {
            "parameters": [_parameter("stream", "A stream's id.", _TEXT, where="path")],
            "post": _operation(
                "disconnectStream",
                "Close a stream. Its client may reconnect and resume.",
                ended,
                errors=(400, 403, 404),
            ),
        },
        "/v1/users/{user}/disconnect": {
            "parameters": [_parameter("user", "The user id.", _TEXT, where="path")],
            "post": _operation(
                "disconnectUser",
                "Close a user's streams. The clients may reconnect and resume.",
                ended,
                errors=(400, 403),
            ),
        },
        "/v1/tokens/revoke": {
            "post": _operation(
                "revoke",
                "Revoke a token or a user, and close their streams.",
                ended,
                body=_ref("RevokeBody"),
                errors=(400, 403, 408, 409, 413),
            )
        },
        "/v1/tokens/unrevoke": {
            "post": _operation(
                "unrevoke",
                "Lift the revocation of a token or a user.",
                _json_response("Whether there was one.", "LiftedAnswer"),
                body=_ref("UnrevokeBody"),
                errors=(400, 403, 408, 413),
            )
        },
        "/v1/events/streams": {
            "get": _operation(
                "eventStreams",
                "List the event bus's durable streams and their consumer groups.",
                _json_response("The streams.", "EventStreamList"),
            )
        },
    }


def _operation(
    operation_id: str,
    summary: str,
    response: Mapping[str, Any],
    *,
    parameters: Iterable[Mapping[str, Any]] = (),
    body: Mapping[str, Any] | None = None,
    errors: Iterable[int] = (),
) -> dict[str, Any]:
    operation: dict[str, Any] = {"operationId": operation_id, "summary": summary}
    if parameters:
        operation["parameters"] = list(parameters)
    if body is not None:
        operation["requestBody"] = {
            "required": True,
            "content": {"application/json": {"schema": body}},
        }
    refusals = sorted({*errors, *_DENIALS})
    operation["responses"] = {
        "200": response,
        **{str(status): _json_response(_ERRORS[status], "ErrorAnswer") for status in refusals},
    }
    return operation


def _json_response(description: str, shape: str) -> dict[str, Any]:
    return {
        "description": description,
        "content": {"application/json": {"schema": _ref(shape)}},
    }


def _stream_response() -> dict[str, Any]:
    return {
        "description": _EVENT_STREAM,
        "headers": {
            "Tidegate-Stream-Id": {"schema": {"type": "string"}},
            "Last-Event-ID": {
                "description": (
                    "The request's cursor if all channels resume from it without a loss, "
                    "`earliest` after a loss, and otherwise the stream's start cursor. Omitted "
                    "if that is not known when the response starts."
                ),
                "schema": {"type": "string"},
            },
        },
        "content": {"text/event-stream": {}},
    }


def _parameter(
    name: str,
    description: str,
    schema: Mapping[str, Any],
    *,
    where: str = "query",
    required: bool = False,
    explode: bool | None = None,
) -> dict[str, Any]:
    parameter: dict[str, Any] = {
        "name": name,
        "in": where,
        "description": description,
        "required": required or where == "path",
        "schema": schema,
    }
    if explode is not None:
        parameter["explode"] = explode
    return parameter


def _channel() -> dict[str, Any]:
    return _parameter("channel", "A channel's name.", _NAME, where="path")


def _ref(shape: str) -> dict[str, str]:
    return {"$ref": f"#/components/schemas/{shape}"}
