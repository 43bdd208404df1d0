"""Every public exception of Tidegate, in one tree.

::

    TidegateError
    ├── SseError
    │   ├── SseEncodeError (ValueError)     what was given would corrupt the stream
    │   ├── SseLimitExceeded                a line or an event is longer than the decoder's bound
    │   └── SseDecoderClosed (RuntimeError) bytes were fed to a decoder after its close()
    ├── SubscriberLimitExceeded             a channel has as many subscribers as it may have
    ├── ConcurrentConsumers (RuntimeError)  two tasks wait for the same subscription
    ├── SessionError
    │   ├── InvalidSessionId (ValueError)   not 1 to 128 of A-Z a-z 0-9 . _ ~ -, or . or ..
    │   ├── SessionNotFound (LookupError)   no session of that name lives here
    │   ├── SessionLimitExceeded            as many sessions as there may be
    │   ├── RunCancelled                    a run ended before its generator did
    │   └── SnapshotConflict (ValueError)   a snapshot's place does not fit the channel
    ├── GatewayError
    │   ├── InvalidChannelName (ValueError) not 1 to 200 of A-Z a-z 0-9 . _ ~ : @ | + = -
    │   ├── UnknownNamespace (LookupError)  namespaces are configured, and this is none of them
    │   ├── InvalidEvent (ValueError)       an event that no channel takes
    │   ├── SnapshotAhead (ValueError)      a snapshot's position is none that fits the channel
    │   ├── BrokerUnavailable               the broker cannot be reached, or not in time
    │   ├── StreamDenied                    no channel of a stream may be subscribed to
    │   └── AccessDenied                    a request may not do what it asks for
    ├── ConfigError (ValueError)            the configuration cannot be read or makes no sense
    ├── EventBusError
    │   ├── BusNotStarted (RuntimeError)    it was not started yet
    │   ├── BusAlreadyStarted (RuntimeError) it was started before
    │   ├── BusStopped (RuntimeError)       it was stopped
    │   ├── TxRequired (ValueError)         a publish's transaction cannot be used, or is None
    │   ├── TxBackgroundConflict (ValueError) a publish has both tx and background
    │   ├── TransportNotFound (LookupError) a route names a transport that there is not
    │   ├── BackgroundQueueFull             and publishing on the spot failed too
    │   ├── QueueFull                       a transport's queue is full
    │   ├── TransportUnavailable            a transport's server cannot be reached
    │   ├── DatabaseUnavailable             the database is unreachable or rejected a statement
    │   ├── SchemaMismatch                  the tables are missing, or from a newer release
    │   ├── HandlerCrashed                  a handler raised
    │   ├── ShutdownTimeout                 the bus stopped before its work was done
    │   ├── NoRouteMatched (LookupError)    no transport can do what was asked for
    │   ├── UnknownPayload (ValueError)     a payload is not what its type's class says
    │   ├── PayloadTooLarge (ValueError)    a payload or headers are over a limit
    │   ├── InvalidEventType (ValueError)   not 1 to 115 of A-Z a-z 0-9 . _ -
    │   ├── InvalidEventClass (TypeError)   a class cannot be that of an event
    │   ├── InvalidConfig (ConfigError)     routes or transports make no sense
    │   ├── GroupRequired (ValueError)      a durable transport asks for a group
    │   ├── SubscribeUnsupported            a transport only publishes
    │   ├── DelayUnsupported (ValueError)   nothing of a route can deliver later
    │   ├── InboxRetentionTooShort (ValueError) the inbox forgets before the last repeat
    │   ├── InboxInProgress                 another consumer has the event
    │   ├── InboxLockLost                   another consumer took the event over
    │   └── Permanent                       for handlers: trying again would not help
    ├── ClientError
    │   ├── StreamRefused                   the server's answer says: do not come back
    │   ├── NotAnEventStream                the answer is 200, but it is no event stream
    │   ├── StreamUnavailable               as many attempts in a row failed as were allowed
    │   ├── ChainBroken                     an event of a channel does not follow the one before it
    │   └── LoadFailed                      the state for a resync could not be loaded
    ├── PublishRefused                      the server did not take a publish
    │   └── ItemRefused                     or one item of it
    ├── ServeError                          the server cannot start as asked
    └── MissingExtra (ImportError)          a part of Tidegate needs a package that is not installed

Each class carries its facts as attributes and formats them in ``str()``.
Errors of misuse also derive from the built-in class that Python programmers expect.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar

if TYPE_CHECKING:
    from collections.abc import Sequence

__all__ = [
    "AccessDenied",
    "BackgroundQueueFull",
    "BrokerUnavailable",
    "BusAlreadyStarted",
    "BusNotStarted",
    "BusStopped",
    "ChainBroken",
    "ClientError",
    "ConcurrentConsumers",
    "ConfigError",
    "DatabaseUnavailable",
    "DelayUnsupported",
    "EventBusError",
    "GatewayError",
    "GroupRequired",
    "HandlerCrashed",
    "InboxInProgress",
    "InboxLockLost",
    "InboxRetentionTooShort",
    "InvalidChannelName",
    "InvalidConfig",
    "InvalidEvent",
    "InvalidEventClass",
    "InvalidEventType",
    "InvalidSessionId",
    "ItemRefused",
    "LoadFailed",
    "MissingExtra",
    "NoRouteMatched",
    "NotAnEventStream",
    "PayloadTooLarge",
    "Permanent",
    "PublishRefused",
    "QueueFull",
    "RunCancelled",
    "SchemaMismatch",
    "ServeError",
    "SessionError",
    "SessionLimitExceeded",
    "SessionNotFound",
    "ShutdownTimeout",
    "SnapshotAhead",
    "SnapshotConflict",
    "SseDecoderClosed",
    "SseEncodeError",
    "SseError",
    "SseLimitExceeded",
    "StreamDenied",
    "StreamRefused",
    "StreamUnavailable",
    "SubscribeUnsupported",
    "SubscriberLimitExceeded",
    "TidegateError",
    "TransportNotFound",
    "TransportUnavailable",
    "TxBackgroundConflict",
    "TxRequired",
    "UnknownNamespace",
    "UnknownPayload",
]


def _shown(name: object) -> str:
    """What a user gave, escaped and short."""
    shown = ascii(name)
    return shown if len(shown) <= 80 else shown[:77] + "..."


class TidegateError(Exception):
    """The root: ``except TidegateError`` catches whatever Tidegate raises on purpose."""


class SseError(TidegateError):
    """Something about the bytes of an event stream."""


class SseEncodeError(SseError, ValueError):
    """What was given cannot be written as SSE without corrupting the stream.

    Attributes:
        field: ``"id"``, ``"event"``, ``"data"``, ``"retry"`` or ``"comment"``.
    """

    def __init__(self, field: str, problem: str) -> None:
        super().__init__(field, problem)
        self.field = field
        self.problem = problem

    def __str__(self) -> str:
        return f"SSE field {self.field!r}: {self.problem}"


class SseLimitExceeded(SseError):
    """A line or an event is longer than the decoder allows; the decoder is of no further use.

    Attributes:
        what: ``"line"`` or ``"event"``.
        limit: the bound, in bytes.
    """

    def __init__(self, what: str, limit: int) -> None:
        super().__init__(what, limit)
        self.what = what
        self.limit = limit

    def __str__(self) -> str:
        return (
            f"an SSE {self.what} is longer than {self.limit} bytes; "
            f"raise max_{self.what}_bytes if the sender is to be trusted"
        )


class SseDecoderClosed(SseError, RuntimeError):
    """Bytes were fed to a decoder after its ``close()``: each stream takes a decoder of its own."""

    def __str__(self) -> str:
        return "feed() after close(); make a new Decoder for each stream"


class SubscriberLimitExceeded(TidegateError):
    """A channel has as many subscribers as it may have.

    Attributes:
        limit: the channel's ``max_subscribers``.
    """

    def __init__(self, limit: int) -> None:
        super().__init__(limit)
        self.limit = limit

    def __str__(self) -> str:
        return f"the channel already has {self.limit} subscribers, its max_subscribers"


class ConcurrentConsumers(TidegateError, RuntimeError):
    """Two tasks wait for the next frame of the same subscription."""

    def __str__(self) -> str:
        return "another task already waits for this subscription; subscribe once for each consumer"


class SessionError(TidegateError):
    """Something about a session."""


class InvalidSessionId(SessionError, ValueError):
    """A session's name is not one.

    Attributes:
        session_id: the name as given.
    """

    def __init__(self, session_id: object) -> None:
        super().__init__(session_id)
        self.session_id = session_id

    def __str__(self) -> str:
        shown = _shown(self.session_id)
        return f"a session id is 1 to 128 of A-Z a-z 0-9 . _ ~ -, not . or .., and not {shown}"


class SessionNotFound(SessionError, LookupError):
    """No session of that name lives in this process.

    Attributes:
        session_id: the name as given.
    """

    def __init__(self, session_id: str) -> None:
        super().__init__(session_id)
        self.session_id = session_id

    def __str__(self) -> str:
        return f"there is no session {self.session_id!a}; it has ended or was never created"


class SessionLimitExceeded(SessionError):
    """There are as many sessions as there may be.

    Attributes:
        limit: ``Sessions(max_sessions=…)``.
    """

    def __init__(self, limit: int) -> None:
        super().__init__(limit)
        self.limit = limit

    def __str__(self) -> str:
        return f"there are already {self.limit} sessions, its max_sessions"


class RunCancelled(SessionError):
    """A run was stopped before its generator had ended.

    Attributes:
        session_id: the session that it was publishing into.
    """

    def __init__(self, session_id: str) -> None:
        super().__init__(session_id)
        self.session_id = session_id

    def __str__(self) -> str:
        return f"the run was cancelled, or its session {self.session_id} ended first"


class SnapshotConflict(SessionError, ValueError):
    """A snapshot's place is ahead of the channel's head or behind the stored snapshot.

    Attributes:
        last_event_id: the place that was given.
        low: the lowest acceptable place, that of the stored snapshot.
        head: the highest acceptable one, the channel's last event id.
    """

    def __init__(self, last_event_id: int, low: int, head: int) -> None:
        super().__init__(last_event_id, low, head)
        self.last_event_id = last_event_id
        self.low = low
        self.head = head

    def __str__(self) -> str:
        return (
            f"a snapshot at event {self.last_event_id} does not fit: "
            f"the stored one is at {self.low}, the channel's head at {self.head}"
        )


class GatewayError(TidegateError):
    """Something about the channels of a gateway."""


class InvalidChannelName(GatewayError, ValueError):
    """A channel's name is not one.

    Attributes:
        name: as given.
    """

    def __init__(self, name: object) -> None:
        super().__init__(name)
        self.name = name

    def __str__(self) -> str:
        return (
            "a channel name is 1 to 200 of A-Z a-z 0-9 . _ ~ : @ | + = -, not . or .., "
            f"and not {_shown(self.name)}"
        )


class UnknownNamespace(GatewayError, LookupError):
    """Namespaces are configured, and the channel's is none of them.

    Attributes:
        namespace: the part of the channel's name before the first ``:``.
    """

    def __init__(self, namespace: str) -> None:
        super().__init__(namespace)
        self.namespace = namespace

    def __str__(self) -> str:
        return (
            f"there is no namespace {self.namespace}; configure it, or use a channel "
            "of one that is configured"
        )


class InvalidEvent(GatewayError, ValueError):
    """An event that no channel takes: its type, its data or its size.

    Attributes:
        code: ``invalid_event_type``, ``reserved_event_type``, ``invalid_data``,
            ``event_too_large`` or another one in ``snake_case``.
        problem: a sentence.
    """

    def __init__(self, code: str, problem: str) -> None:
        super().__init__(code, problem)
        self.code = code
        self.problem = problem

    def __str__(self) -> str:
        return self.problem


class SnapshotAhead(GatewayError, ValueError):
    """A snapshot's position is none that the channel has reached, or is behind the stored one's.

    Attributes:
        position: as given.
        head: the channel's head.
    """

    def __init__(self, position: str, head: str) -> None:
        super().__init__(position, head)
        self.position = position
        self.head = head

    def __str__(self) -> str:
        return (
            f"a snapshot at position {self.position!a} does not fit: the channel's head is at "
            f"{self.head!a}, and a stored snapshot only moves forward"
        )


class BrokerUnavailable(GatewayError):
    """The broker cannot be reached, or did not answer in time.

    Attributes:
        problem: a sentence; the error behind it, if any, is ``__cause__``.
    """

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.problem = problem

    def __str__(self) -> str:
        return self.problem


class StreamDenied(GatewayError):
    """No channel of a stream may be subscribed to.

    Attributes:
        denied: the code of each channel, by name.
    """

    def __init__(self, denied: dict[str, str]) -> None:
        super().__init__(denied)
        self.denied = denied

    def __str__(self) -> str:
        reasons = ", ".join(sorted(set(self.denied.values())))
        return f"none of the channels may be subscribed to: {reasons}"


class AccessDenied(GatewayError):
    """A request may not do what it asks for. An ``authorize`` of yours may raise it.

    Attributes:
        status: the HTTP status: 401 where other credentials would help, 403 where not, 503
            where it cannot be found out for now.
        code: for programs, ``snake_case``.
        error: a sentence for people; the client reads it.
    """

    def __init__(
        self, status: int = 403, code: str = "access_denied", error: str = "that is not allowed"
    ) -> None:
        super().__init__(status, code, error)
        self.status = status
        self.code = code
        self.error = error

    def __str__(self) -> str:
        return f"{self.error} ({self.code})"


class ConfigError(TidegateError, ValueError):
    """The configuration cannot be read or makes no sense; the message says what to change."""


class EventBusError(TidegateError):
    """Something about domain events: the bus, its routes, transports and handlers.

    Attributes:
        results: if a publish raised it, what each transport of the route answered, as
            `tidegate.events.SendResult`; else empty.
    """

    results: Sequence[Any] = ()


class BusNotStarted(EventBusError, RuntimeError):
    """The bus was not started yet, or it was in another event loop.

    Attributes:
        problem: a sentence.
    """

    def __init__(
        self, problem: str = "the bus is not started; use `async with bus`, or await bus.start()"
    ) -> None:
        super().__init__(problem)
        self.problem = problem


class BusAlreadyStarted(EventBusError, RuntimeError):
    """The bus was started before."""

    def __str__(self) -> str:
        return "the bus is already running; stop it before starting it again"


class BusStopped(EventBusError, RuntimeError):
    """The bus was stopped; it accepts no work until it is started again."""

    def __str__(self) -> str:
        return "the bus was stopped; start it again before using it"


class TxRequired(EventBusError, ValueError):
    """A publish names a transaction that cannot be used.

    Attributes:
        event_type: the event's type.
        problem: a sentence.
    """

    def __init__(self, event_type: str, problem: str) -> None:
        super().__init__(event_type, problem)
        self.event_type = event_type
        self.problem = problem

    def __str__(self) -> str:
        return f"{self.event_type} cannot be published in a transaction: {self.problem}"


class TxBackgroundConflict(EventBusError, ValueError):
    """A publish has both ``tx`` and ``background``: by then the transaction could be over."""

    def __str__(self) -> str:
        return "a publish in the background cannot use a transaction; give tx or background"


class TransportNotFound(EventBusError, LookupError):
    """A route names a transport that the bus does not have.

    Attributes:
        name: as given.
        known: the names of those that there are.
        where: what names it, such as ``the route of 'order.*'``; empty if that is no part of the
            configuration.
    """

    PLANNED: ClassVar[tuple[str, ...]] = ("outbox", "redis_stream", "jetstream", "live")
    """The built-in transports that the configuration has to enable."""

    def __init__(self, name: str, known: Sequence[str], where: str = "") -> None:
        super().__init__(name, tuple(known), where)
        self.name = name
        self.known = tuple(known)
        self.where = where

    def __str__(self) -> str:
        where = f", which {self.where} names" if self.where else ""
        known = ", ".join(self.known) or "none"
        fix = ""
        if self.name in self.PLANNED:
            fix = f". Set enabled = true in [events.transports.{self.name}]."
        return f"there is no transport {self.name!a}{where}; enabled are: {known}{fix}"


class BackgroundQueueFull(EventBusError):
    """The queue for publishes in the background was full, and publishing on the spot failed too.

    Attributes:
        limit: how many events the queue holds. What the publish met is ``__cause__``.
    """

    def __init__(self, limit: int) -> None:
        super().__init__(limit)
        self.limit = limit

    def __str__(self) -> str:
        return (
            f"{self.limit} events wait to be published in the background already, the "
            "async_queue_size, and the event could not be published on the spot either"
        )


class QueueFull(EventBusError):
    """A transport did not take an event, as a queue of it is full.

    Attributes:
        transport: its name.
        limit: how many events the queue holds.
    """

    def __init__(self, transport: str, limit: int) -> None:
        super().__init__(transport, limit)
        self.transport = transport
        self.limit = limit

    def __str__(self) -> str:
        return f"a queue of transport {self.transport} is full: {self.limit} events wait in it"


class TransportUnavailable(EventBusError):
    """A transport's server cannot be reached. The relay waits and does not count an attempt."""


class DatabaseUnavailable(EventBusError):
    """The outbox or inbox database cannot be reached, or rejected a statement."""


class SchemaMismatch(EventBusError):
    """Tidegate's tables are missing, or were created by a newer release."""


class HandlerCrashed(EventBusError):
    """A handler raised; what it raised is ``__cause__``.

    Attributes:
        event_type: the type of the event that it was given.
        handler: the handler's name.
        problem: the name of what it raised, with its text.
    """

    def __init__(self, event_type: str, handler: str, problem: str) -> None:
        super().__init__(event_type, handler, problem)
        self.event_type = event_type
        self.handler = handler
        self.problem = problem

    def __str__(self) -> str:
        return f"handler {self.handler} failed on {self.event_type}: {self.problem}"


class ShutdownTimeout(EventBusError):
    """The bus was stopped before all of its work was done.

    Attributes:
        timeout: how long it had, in seconds.
        handlers: the names of the handlers that were still running.
    """

    def __init__(self, timeout: float, handlers: Sequence[str] = ()) -> None:
        super().__init__(timeout, tuple(handlers))
        self.timeout = timeout
        self.handlers = tuple(handlers)

    def __str__(self) -> str:
        running = f"; still running: {', '.join(self.handlers)}" if self.handlers else ""
        return f"the bus did not finish its work within {self.timeout:g} s{running}"


class NoRouteMatched(EventBusError, LookupError):
    """No transport can do with an event what was asked for.

    Attributes:
        event_type: the event's type, or the pattern.
        problem: a sentence.
    """

    def __init__(self, event_type: str, problem: str) -> None:
        super().__init__(event_type, problem)
        self.event_type = event_type
        self.problem = problem

    def __str__(self) -> str:
        return f"there is no route for {self.event_type}: {self.problem}"


class UnknownPayload(EventBusError, ValueError):
    """A payload is not what its type's class says, or is no JSON.

    Attributes:
        event_type: the event's type.
        problem: a sentence.
    """

    def __init__(self, event_type: str, problem: str) -> None:
        super().__init__(event_type, problem)
        self.event_type = event_type
        self.problem = problem

    def __str__(self) -> str:
        return f"the payload of {self.event_type} is not as expected: {self.problem}"


class PayloadTooLarge(EventBusError, ValueError):
    """An event's payload or its headers are over a limit.

    Attributes:
        what: what is too large, in words.
        size: how large it is: bytes, or a number of headers.
        limit: how large it may be.
    """

    def __init__(self, what: str, size: int, limit: int) -> None:
        super().__init__(what, size, limit)
        self.what = what
        self.size = size
        self.limit = limit

    def __str__(self) -> str:
        return f"{self.what}: {self.size}, and at most {self.limit} are allowed"


class InvalidEventType(EventBusError, ValueError):
    """An event's type is not one.

    Attributes:
        event_type: as given.
    """

    def __init__(self, event_type: object) -> None:
        super().__init__(event_type)
        self.event_type = event_type

    def __str__(self) -> str:
        shown = _shown(self.event_type)
        return f"an event type is 1 to 115 of A-Z a-z 0-9 . _ -, and not {shown}"


class InvalidEventClass(EventBusError, TypeError):
    """A class cannot be that of an event, or was not declared to be.

    Attributes:
        name: the class's name.
        problem: a sentence.
    """

    def __init__(self, name: str, problem: str) -> None:
        super().__init__(name, problem)
        self.name = name
        self.problem = problem

    def __str__(self) -> str:
        return f"{self.name} is no class of events: {self.problem}"


class InvalidConfig(EventBusError, ConfigError):
    """The routes or transports of a bus make no sense; the message says what to change."""


class GroupRequired(EventBusError, ValueError):
    """A subscription needs a group: its transport remembers by that name what was handled.

    Attributes:
        event_type: the event's type, or the pattern.
        transport: the transport's name.
    """

    def __init__(self, event_type: str, transport: str) -> None:
        super().__init__(event_type, transport)
        self.event_type = event_type
        self.transport = transport

    def __str__(self) -> str:
        return (
            f"a subscription to {self.event_type} needs a group, as transport {self.transport} "
            "delivers at least once; give group=, and keep the name"
        )


class SubscribeUnsupported(EventBusError):
    """A transport takes events and delivers none.

    Attributes:
        transport: its name.
    """

    def __init__(self, transport: str) -> None:
        super().__init__(transport)
        self.transport = transport

    def __str__(self) -> str:
        return f"transport {self.transport} only publishes; subscribe to where its events go"


class DelayUnsupported(EventBusError, ValueError):
    """An event has a ``deliver_at``, and no transport of its route can keep it until then.

    Attributes:
        event_type: the event's type.
    """

    def __init__(self, event_type: str) -> None:
        super().__init__(event_type)
        self.event_type = event_type

    def __str__(self) -> str:
        return f"{self.event_type} cannot be delivered later: its route has no outbox"


class InboxRetentionTooShort(EventBusError, ValueError):
    """The inbox would forget an event while it can still be repeated.

    Attributes:
        retention: how long it remembers, in seconds.
        needed: how long an event can be repeated at worst, in seconds; it must remember longer.
    """

    def __init__(self, retention: float, needed: float) -> None:
        super().__init__(retention, needed)
        self.retention = retention
        self.needed = needed

    def __str__(self) -> str:
        return (
            f"the inbox remembers for {self.retention:g} s, and an event can be repeated for "
            f"{self.needed:g} s; raise [events.inbox] retention, or allow fewer attempts"
        )


class InboxInProgress(EventBusError):
    """Another consumer of the group is handling the event; it will be offered again.

    Attributes:
        event_id: the event's id.
        group: the group.
    """

    def __init__(self, event_id: str, group: str) -> None:
        super().__init__(event_id, group)
        self.event_id = event_id
        self.group = group

    def __str__(self) -> str:
        return f"event {self.event_id} is being handled elsewhere in group {self.group}"


class InboxLockLost(EventBusError):
    """While a handler ran, another consumer of the group took its event over.

    Attributes:
        event_id: the event's id.
        group: the group.
    """

    def __init__(self, event_id: str, group: str) -> None:
        super().__init__(event_id, group)
        self.event_id = event_id
        self.group = group

    def __str__(self) -> str:
        return f"event {self.event_id} was taken over by another consumer of group {self.group}"


class Permanent(EventBusError):
    """For handlers to raise: trying again would not help, so there is no further attempt."""


class ClientError(TidegateError):
    """Something went wrong on the client's side of a stream."""


class StreamRefused(ClientError):
    """The server's answer to a stream request is final: coming back would not help.

    Attributes:
        status: the HTTP status.
        code: the ``code`` of the answer's body, or ``None``.
        message: the ``error`` sentence of the body, or the reason phrase.
    """

    def __init__(self, status: int, code: str | None, message: str) -> None:
        super().__init__(status, code, message)
        self.status = status
        self.code = code
        self.message = message

    def __str__(self) -> str:
        code = f" ({self.code})" if self.code else ""
        return f"the server refused the stream with {self.status}{code}: {self.message}"


class NotAnEventStream(ClientError):
    """The answer is 200, but its content type is not ``text/event-stream``.

    Attributes:
        content_type: what the answer declared.
    """

    def __init__(self, content_type: str) -> None:
        super().__init__(content_type)
        self.content_type = content_type

    def __str__(self) -> str:
        return (
            f"the answer's content type is {self.content_type!r}, not text/event-stream; "
            "is the URL right, and does a proxy answer in the server's place?"
        )


class StreamUnavailable(ClientError):
    """The stream could not be opened in as many attempts in a row as were allowed.

    Attributes:
        attempts: how many there were.
        problem: what the last one met; the error behind it, if any, is ``__cause__``.
    """

    def __init__(self, attempts: int, problem: str) -> None:
        super().__init__(attempts, problem)
        self.attempts = attempts
        self.problem = problem

    def __str__(self) -> str:
        return f"the stream could not be opened in {self.attempts} attempts: {self.problem}"


class ChainBroken(ClientError):
    """An event of a channel does not follow the one that the client had before it.

    Something between the two was lost without a word. The stream's cursor stands before the gap:
    asking for the next event goes back there over a new connection, ``reopen`` goes elsewhere.

    Attributes:
        channel: the channel's name.
        expected: the position that the event should have named as its predecessor.
        got: the one that it names.
        event: the event, a `tidegate.client.StreamEvent`. It was not handed out.
    """

    def __init__(self, channel: str, expected: str, got: str | None, event: Any) -> None:
        super().__init__(channel, expected, got, event)
        self.channel = channel
        self.expected = expected
        self.got = got
        self.event = event

    def __str__(self) -> str:
        return (
            f"events of channel {self.channel!a} are missing: the next one follows {self.got!a}, "
            f"and what came last is {self.expected!a}"
        )


class LoadFailed(ClientError):
    """The state for a resync could not be loaded."""


class PublishRefused(TidegateError):
    """The server did not take a publish; nothing of it was published.

    Attributes:
        status: the HTTP status.
        code: the ``code`` of the answer's body, or ``None``.
        message: the ``error`` sentence of the body, or the reason phrase.
    """

    def __init__(self, status: int, code: str | None, message: str) -> None:
        super().__init__(status, code, message)
        self.status = status
        self.code = code
        self.message = message

    def __str__(self) -> str:
        code = f" ({self.code})" if self.code else ""
        return f"the server refused the publish with {self.status}{code}: {self.message}"


class ItemRefused(PublishRefused):
    """One item of a publish was not taken; others of the same call may have been.

    Attributes:
        channel: the channel that it was for.
        status: the HTTP status of the whole answer; 0 for a publish straight to a broker.
    """

    def __init__(self, status: int, code: str | None, message: str, channel: str) -> None:
        super().__init__(status, code, message)
        self.args = (status, code, message, channel)
        self.channel = channel

    def __str__(self) -> str:
        code = f" ({self.code})" if self.code else ""
        return f"nothing was published to channel {self.channel}{code}: {self.message}"


class ServeError(TidegateError):
    """The server cannot start as asked; the message says what to change."""


class MissingExtra(TidegateError, ImportError):
    """A part of Tidegate needs a package that is not installed.

    Attributes:
        package: the package that could not be imported.
        extra: the extra that brings it.
    """

    def __init__(self, package: str, extra: str) -> None:
        super().__init__(package, extra)
        self.package = package
        self.extra = extra

    def __str__(self) -> str:
        return f"{self.package} is not installed; run: pip install 'tidegate[{self.extra}]'"
