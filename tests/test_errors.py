"""The exception hierarchy: each error's base classes, attributes and message."""

import pickle
import re
from pathlib import Path
from typing import get_args

import pytest

from tidegate import errors
from tidegate.channel.frames import EvictionReason, ResyncReason, StreamErrorKind

PAGE = Path(__file__).parents[1] / "docs/reference/errors.md"
CASES = [
    (
        errors.SseEncodeError("id", "LF"),
        "SSE field 'id': LF",
        {"field": "id", "problem": "LF"},
    ),
    (
        errors.SseLimitExceeded("line", 1024),
        ("an SSE line is longer than 1024 bytes; raise max_line_bytes if you trust the sender"),
        {"what": "line", "limit": 1024},
    ),
    (
        errors.SseDecoderClosed(),
        "feed() after close(); create a new Decoder for each stream",
        {},
    ),
    (
        errors.SubscriberLimitExceeded(64),
        "the channel already has 64 subscribers; raise max_subscribers to allow more",
        {"limit": 64},
    ),
    (
        errors.ConcurrentConsumers(),
        "another task is already reading this subscription; subscribe once for each consumer",
        {},
    ),
    (
        errors.InvalidSessionId("a b\n"),
        (
            r"invalid session id 'a b\n'; use 1 to 128 characters from "
            "A-Z a-z 0-9 . _ ~ -, other than . or .."
        ),
        {"session_id": "a b\n"},
    ),
    (
        errors.SessionNotFound("é"),
        r"there is no session '\xe9'; it has ended or was never created",
        {"session_id": "é"},
    ),
    (
        errors.SessionLimitExceeded(5),
        "there are already 5 sessions; delete some or raise max_sessions",
        {"limit": 5},
    ),
    (
        errors.RunCancelled("a1"),
        "the run was cancelled, or its session a1 ended first",
        {"session_id": "a1"},
    ),
    (errors.RunRefused("too many runs"), "too many runs", {}),
    (errors.RunFailed("quota", "no credit"), "no credit", {"code": "quota", "error": "no credit"}),
    (
        errors.SnapshotConflict(9, 3, 7),
        "a snapshot at event 9 is out of range: the stored one is at 3, the channel's head at 7",
        {"last_event_id": 9, "low": 3, "head": 7},
    ),
    (
        errors.InvalidChannelName("a b\n"),
        (
            r"invalid channel name 'a b\n'; use 1 to 200 characters from "
            "A-Z a-z 0-9 . _ ~ : @ | + = -, other than . or .."
        ),
        {"name": "a b\n"},
    ),
    (
        errors.UnknownNamespace("room"),
        ("there is no namespace room; configure it, or use a channel in a configured namespace"),
        {"namespace": "room"},
    ),
    (
        errors.InvalidEvent("invalid_data", "the event is nested too deeply"),
        "the event is nested too deeply",
        {"code": "invalid_data", "problem": "the event is nested too deeply"},
    ),
    (
        errors.RevocationLimitExceeded(3),
        (
            "the revocation was not kept, because the node already holds 3; lift "
            "other revocations, pass until so that they lapse, or rotate the signing key"
        ),
        {"limit": 3},
    ),
    (
        errors.RevocationNotStored(),
        (
            "the revocation applies only until this process exits, because the broker is in "
            'memory; set a durable broker, such as "sqlite:///events.db" or "redis://HOST" '
            '(tidegate serve: --data DIR), or set the broker to "memory:" to accept that'
        ),
        {},
    ),
    (
        errors.SnapshotAhead("p2", "p1"),
        (
            "a snapshot at position 'p2' is out of range: the channel's head is at 'p1', "
            "and a stored snapshot only moves forward"
        ),
        {"position": "p2", "head": "p1"},
    ),
    (
        errors.BrokerUnavailable("the broker does not answer"),
        "the broker does not answer",
        {"problem": "the broker does not answer"},
    ),
    (
        errors.StreamDenied({"b": "unknown_namespace", "a": "subscriber_limit"}),
        "all requested channels were denied: subscriber_limit, unknown_namespace",
        {"denied": {"b": "unknown_namespace", "a": "subscriber_limit"}},
    ),
    (
        errors.AccessDenied(403, "access_denied", "not you"),
        "not you (access_denied)",
        {"status": 403, "code": "access_denied", "error": "not you"},
    ),
    (errors.ConfigError("there is no key prot"), "there is no key prot", {}),
    (
        errors.BusNotStarted(),
        "the bus is not started; use `async with bus`, or await bus.start()",
        {"results": ()},
    ),
    (
        errors.BusAlreadyStarted(),
        "the bus is already running; stop it before starting it again",
        {},
    ),
    (errors.BusStopped(), "the bus was stopped; start it again before using it", {}),
    (
        errors.TxRequired("user.created", "tx is None"),
        "user.created cannot be published in a transaction: tx is None",
        {"event_type": "user.created", "problem": "tx is None"},
    ),
    (
        errors.TxBackgroundConflict(),
        "a background publish cannot use a transaction; pass either tx or background",
        {},
    ),
    (
        errors.TransportNotFound("kafka", ["memory", "outbox"]),
        "there is no transport 'kafka'; enabled transports: memory, outbox",
        {"name": "kafka", "known": ("memory", "outbox")},
    ),
    (
        errors.TransportNotFound("kafka", ["memory"], "the route of 'a'"),
        "there is no transport 'kafka' (used by the route of 'a'); enabled transports: memory",
        {"where": "the route of 'a'"},
    ),
    (
        errors.TransportNotFound("kafka", []),
        "there is no transport 'kafka'; enabled transports: none",
        {},
    ),
    (
        errors.BackgroundQueueFull(4096),
        (
            "the background queue is full (4096 events) and publishing directly also failed; "
            "retry, or raise async_queue_size"
        ),
        {"limit": 4096},
    ),
    (errors.TransportUnavailable("no gateway"), "no gateway", {}),
    (errors.DatabaseUnavailable("no database"), "no database", {}),
    (errors.SchemaMismatch("no tables"), "no tables", {}),
    (
        errors.QueueFull("memory", 1024),
        (
            "a queue of transport memory is full (1024 events); "
            "raise queue_size or the handler's concurrency"
        ),
        {"transport": "memory", "limit": 1024},
    ),
    (
        errors.HandlerCrashed("user.created", "project", "KeyError: 'a'"),
        "handler project failed on user.created: KeyError: 'a'",
        {"event_type": "user.created", "handler": "project", "problem": "KeyError: 'a'"},
    ),
    (
        errors.ShutdownTimeout(2.5, ["project", "mail"]),
        "the bus did not finish its work within 2.5 s; still running: project, mail",
        {"timeout": 2.5, "handlers": ("project", "mail")},
    ),
    (errors.ShutdownTimeout(10), "the bus did not finish its work within 10 s", {"handlers": ()}),
    (
        errors.NoRouteMatched("user.created", "outbox only publishes"),
        "there is no route for user.created: outbox only publishes",
        {"event_type": "user.created", "problem": "outbox only publishes"},
    ),
    (
        errors.UnknownPayload("user.created", "it is no UserCreated"),
        "the payload of user.created is not as expected: it is no UserCreated",
        {"event_type": "user.created", "problem": "it is no UserCreated"},
    ),
    (
        errors.PayloadTooLarge("an event has too many headers", 33, 32),
        "an event has too many headers: 33 exceeds the limit of 32",
        {"what": "an event has too many headers", "size": 33, "limit": 32},
    ),
    (
        errors.InvalidEventType("user created\n"),
        r"an event type must be 1 to 115 characters from A-Z a-z 0-9 . _ -, not 'user created\n'",
        {"event_type": "user created\n"},
    ),
    (
        errors.InvalidEventClass("User", "it was not declared"),
        "User is not a valid event class: it was not declared",
        {"name": "User", "problem": "it was not declared"},
    ),
    (errors.InvalidConfig("a route is empty"), "a route is empty", {}),
    (
        errors.GroupRequired("user.created", "redis_stream"),
        (
            "a subscription to user.created needs a group, as transport redis_stream delivers at "
            "least once; pass group= with a stable name"
        ),
        {"event_type": "user.created", "transport": "redis_stream"},
    ),
    (
        errors.SubscribeUnsupported("outbox"),
        "transport outbox only publishes; subscribe to its destination instead",
        {"transport": "outbox"},
    ),
    (
        errors.DelayUnsupported("user.created"),
        "user.created cannot be delivered later: its route has no outbox",
        {"event_type": "user.created"},
    ),
    (
        errors.InboxRetentionTooShort(60.0, 2046.0),
        (
            "the inbox retention is 60 s, but an event can be redelivered for 2046 s; "
            "raise [events.inbox] retention, or allow fewer attempts"
        ),
        {"retention": 60.0, "needed": 2046.0},
    ),
    (
        errors.InboxInProgress("e1", "mail"),
        "event e1 is being handled elsewhere in group mail",
        {"event_id": "e1", "group": "mail"},
    ),
    (
        errors.InboxLockLost("e1", "mail"),
        "event e1 was taken over by another consumer of group mail",
        {"event_id": "e1", "group": "mail"},
    ),
    (errors.Permanent("no such user"), "no such user", {}),
    (
        errors.StreamRefused(404, "session_not_found", "there is no session"),
        "the server refused the stream with 404 (session_not_found): there is no session",
        {"status": 404, "code": "session_not_found", "message": "there is no session"},
    ),
    (
        errors.StreamRefused(403, None, "Forbidden"),
        "the server refused the stream with 403: Forbidden",
        {"status": 403, "code": None, "message": "Forbidden"},
    ),
    (
        errors.NotAnEventStream("text/html"),
        (
            "the response's content type is 'text/html', not text/event-stream; "
            "check the URL and any proxy in front of the server"
        ),
        {"content_type": "text/html"},
    ),
    (
        errors.StreamUnavailable(3, "connection refused"),
        "the stream could not be opened in 3 attempts: connection refused",
        {"attempts": 3, "problem": "connection refused"},
    ),
    (
        errors.ChainBroken("room:1", "p1", "p2", {"id": "p3"}),
        (
            "events of channel 'room:1' are missing: the next one follows 'p2', "
            "but the last one received is 'p1'"
        ),
        {"channel": "room:1", "expected": "p1", "got": "p2", "event": {"id": "p3"}},
    ),
    (
        errors.ChannelsDenied({"room:1": "access_denied"}),
        (
            "the server denied room:1 (access_denied); check the channel names, the token's "
            "permissions and max_subscribers, or pass allow_partial=True to read the other channels"
        ),
        {"denied": {"room:1": "access_denied"}},
    ),
    (errors.LoadFailed("no state"), "no state", {}),
    (
        errors.PublishRefused(413, "body_too_large", "too large"),
        "the server refused the publish with 413 (body_too_large): too large",
        {"status": 413, "code": "body_too_large", "message": "too large"},
    ),
    (
        errors.PublishRefused(429, None, "Too Many Requests"),
        "the server refused the publish with 429: Too Many Requests",
        {"status": 429, "code": None, "message": "Too Many Requests"},
    ),
    (
        errors.ItemRefused(200, "access_denied", "you may not", "room:1"),
        "nothing was published to channel room:1 (access_denied): you may not",
        {"status": 200, "code": "access_denied", "message": "you may not", "channel": "room:1"},
    ),
    (
        errors.ItemRefused(0, None, "no reason given", "room:1"),
        "nothing was published to channel room:1: no reason given",
        {"status": 0, "code": None},
    ),
    (errors.ServeError("port 1 is in use"), "port 1 is in use", {}),
    (
        errors.MissingExtra("httpx", "client"),
        "httpx is not installed; run: pip install 'tidegate[client]'",
        {"package": "httpx", "extra": "client"},
    ),
]

NAMES = [type(error).__name__ for error, _, _ in CASES]


@pytest.mark.parametrize(("error", "text", "facts"), CASES, ids=NAMES)
def test_an_error_keeps_its_message_and_attributes_through_pickling(error, text, facts):
    for instance in error, pickle.loads(pickle.dumps(error)):
        assert (type(instance), str(instance)) == (type(error), text)
        assert {name: getattr(instance, name) for name in facts} == facts


def test_user_input_is_escaped_and_truncated():
    assert "...; use" in str(errors.InvalidSessionId("\x1b[2J" * 100))
    assert len(str(errors.InvalidSessionId("x" * 10_000))) < 200
    assert "\x1b" not in str(errors.InvalidSessionId("\x1b[2J"))
    assert "\x1b" not in str(errors.SessionNotFound("\x1b[2J"))
    assert "\x1b" not in str(errors.InvalidChannelName("\x1b[2J"))
    assert "...; use" in str(errors.InvalidChannelName("\x1b[2J" * 100))
    assert len(str(errors.InvalidEventType("\x1b[2J" * 100))) < 200
    assert "\x1b" not in str(errors.InvalidEventType("\x1b[2J"))


def test_every_error_has_its_case():
    roots = {base for name in errors.__all__ for base in getattr(errors, name).__bases__}
    leaves = {name for name in errors.__all__ if getattr(errors, name) not in roots}
    assert leaves <= set(NAMES)


def test_every_error_is_documented():
    page = PAGE.read_text("utf-8")
    table = "\n".join(re.findall(r"^\| \[`[A-Z].*", page, re.MULTILINE))
    assert set(re.findall(r"`(\w+)`", table)) == set(errors.__all__)
    assert [name for name in errors.__all__ if not getattr(errors, name).__doc__] == []


@pytest.mark.parametrize(
    ("column", "values"),
    [
        ("`errorKind`", StreamErrorKind),
        ("`reason`", ResyncReason),
        ("Eviction `reason`", EvictionReason),
    ],
    ids=["stream errors", "resyncs", "evictions"],
)
def test_a_table_lists_each_value_of_its_field(column, values):
    table = PAGE.read_text("utf-8").partition(f"\n\n| {column} |")[2].partition("\n\n")[0]
    first_cells = " ".join(row.split("|")[1] for row in table.splitlines()[2:])
    assert sorted(re.findall(r"`(\w+)`", first_cells)) == sorted(get_args(values))
