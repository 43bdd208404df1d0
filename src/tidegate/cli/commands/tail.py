"""``tidegate tail``: follow a session or channels, with resume."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import sys
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from tidegate.cli.causes import explain_unauthorized, explain_unreachable
from tidegate.cli.console import (
    BROKEN_PIPE,
    CommandFailed,
    as_usage_error,
    bold,
    dim,
    print_status,
    styled,
    when_stdout_is_gone,
    write_line,
)
from tidegate.cli.interrupts import run_command
from tidegate.cli.names import ChannelTarget, SessionTarget
from tidegate.cli.options import (
    DEFAULT_URL,
    Token,
    Url,
    base_url,
    parse_tags,
    parse_target_argument,
)
from tidegate.cli.publishing.publisher import (
    RejectedError,
    RetryableError,
    SessionTargetPublisher,
    retry_delay,
)
from tidegate.cli.render import compact, format_timestamp, printable
from tidegate.client import connect
from tidegate.client.cursor import Cursor
from tidegate.errors import StreamRefused
from tidegate.sse.decoder import DEFAULT_MAX_BYTES

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence

    from tidegate.client import ClientStream, StreamEvent, StreamState


_MAX_CHANNELS = 100


_NOT_FOUND: Final = "session_not_found"


def tail(
    *,
    targets: Annotated[
        list[str],
        typer.Argument(
            metavar="TARGET...",
            help="One or more channel names, or one session/ID.",
            show_default=False,
        ),
    ],
    url: Url = DEFAULT_URL,
    token: Token = None,
    newest: Annotated[
        int | None,
        typer.Option(
            "--tail",
            min=1,
            metavar="N",
            show_default=False,
            help="Start with the newest N events of each channel.",
        ),
    ] = None,
    from_start: Annotated[
        bool,
        typer.Option(
            "--from-start",
            "--from-beginning",
            help="Start with the oldest retained event.",
        ),
    ] = False,
    last_event_id: Annotated[
        str | None,
        typer.Option(
            metavar="ID",
            show_default=False,
            help="Resume after this event: NUMBER or EPOCH-NUMBER for a session, or the "
            "cursor printed by an earlier tail for channels.",
        ),
    ] = None,
    tags: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY:VALUE",
            show_default=False,
            help="Show only channel events with this tag. If repeated, all must match.",
        ),
    ] = None,
    count: Annotated[
        int | None,
        typer.Option(
            "--count", "-n", min=1, metavar="N", show_default=False, help="Exit after N events."
        ),
    ] = None,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print each event's envelope as a line of JSON.")
    ] = False,
    create: Annotated[
        bool,
        typer.Option(
            "--create",
            help="Create the session if it is missing, including after a server restart.",
        ),
    ] = False,
    patience: Annotated[
        float,
        typer.Option(
            min=0.0,
            metavar="SECONDS",
            help="How long to wait for a session lost in a server restart.",
        ),
    ] = 60.0,
    max_event_bytes: Annotated[
        int,
        typer.Option(min=1, metavar="N", help="The largest event to accept, with its envelope."),
    ] = DEFAULT_MAX_BYTES,
) -> None:
    """Print the events of a session or channels, resuming after disconnects.

    Each event is one line on stdout: id, time, channel (if any), type and data. Control frames and
    retries go to stderr. Only new events are shown, unless you pass one of --from-start, --tail and
    --last-event-id.

    If a server restart loses the session, tail waits --patience seconds for it, or recreates it
    with --create. For channels, the cursor to resume from is printed on stderr at exit.

    The exit status is 0 when the session closes or --count is reached, 1 if the session does not
    exist and --create is not set, and 130 after Ctrl-C. Channels are created on first use, and
    never close.
    """
    target = _one_target([parse_target_argument(name) for name in targets])
    if sum((newest is not None, from_start, last_event_id is not None)) > 1:
        raise CommandFailed("--from-start, --last-event-id and --tail are mutually exclusive", 2)
    if isinstance(target, SessionTarget):
        if newest is not None or tags:
            raise CommandFailed("--tail and --tags are for channels", 2)
        if last_event_id is not None and not _is_session_cursor(last_event_id):
            shown = printable(last_event_id[:80])
            raise CommandFailed(f"--last-event-id must be NUMBER or EPOCH-NUMBER, not '{shown}'", 2)
    elif create:
        raise CommandFailed("--create is for a session; channels are created on first use", 2)
    settings = TailSettings(
        url=base_url(url),
        target=target,
        token=token,
        last_event_id=last_event_id,
        newest=newest,
        from_start=from_start,
        tags=parse_tags(tags or []),
        count=count,
        as_json=as_json,
        create=create,
        retry_timeout=patience,
        max_event_bytes=max_event_bytes,
    )
    raise typer.Exit(run_command(run_tail(settings)))


async def run_tail(settings: TailSettings) -> int:
    """Print events until the session closes or ``--count`` is reached; return the exit status.

    Raises:
        CommandFailed: the token or cursor is invalid, the session could not be created, or writing
            to stdout failed.
        ClientError: the request was rejected, or the response is not an event stream.
        ReaderGone: the reader closed stdout.
    """
    printer = Printer(settings.as_json, settings.url)
    with when_stdout_is_gone() as gone, _suppress_retry_logs():
        try:
            if isinstance(settings.target, SessionTarget):
                await _tail_session(settings, settings.target.session_id, printer)
            else:
                channels = tuple(target.channel for target in settings.target)
                await follow_channels(settings, channels, printer)
        except StreamRefused as refusal:
            if refusal.status != 401:
                raise
            raise CommandFailed(explain_unauthorized(settings.token, refusal.message)) from None
        except asyncio.CancelledError:
            if not gone.is_set():
                raise
            return BROKEN_PIPE
    return 0


async def _tail_session(settings: TailSettings, session_id: str, printer: Printer) -> None:
    async with SessionTargetPublisher(settings.url, session_id, token=settings.token) as publisher:
        if settings.create:
            try:
                await publisher.attach()
            except (RetryableError, RejectedError) as error:
                raise CommandFailed(str(error)) from None
        await follow_session(settings, session_id, printer, publisher)


def _one_target(
    targets: Sequence[SessionTarget | ChannelTarget],
) -> SessionTarget | tuple[ChannelTarget, ...]:
    """Return the single session, or the distinct channels."""
    channels = tuple(
        dict.fromkeys(target for target in targets if isinstance(target, ChannelTarget))
    )
    sessions = [target for target in targets if isinstance(target, SessionTarget)]
    if sessions and len(targets) > 1:
        raise CommandFailed("follow one session, or one or several channels", 2)
    if len(channels) > _MAX_CHANNELS:
        raise CommandFailed(f"a stream takes at most {_MAX_CHANNELS} channels", 2)
    return sessions[0] if sessions else channels


def _is_session_cursor(text: str) -> bool:
    cursor = Cursor.read(text)
    return cursor is not None and cursor.number is not None


@contextlib.contextmanager
def _suppress_retry_logs() -> Iterator[None]:
    """Suppress the client's retry logs, which would duplicate the printer's status lines."""

    def should_log(record: logging.LogRecord) -> bool:
        return getattr(record, "stream_phase", None) != "waiting"

    log = logging.getLogger("tidegate.client")
    log.addFilter(should_log)
    try:
        yield
    finally:
        log.removeFilter(should_log)


@dataclass(frozen=True, slots=True)
class TailSettings:
    """The parsed options of ``tidegate tail``; see `tail` for their meaning."""

    url: str
    target: SessionTarget | tuple[ChannelTarget, ...]
    token: str | None = None
    last_event_id: str | None = None
    newest: int | None = None
    from_start: bool = False
    tags: Mapping[str, str] = field(default_factory=dict)
    count: int | None = None
    as_json: bool = False
    create: bool = False
    retry_timeout: float = 60.0
    max_event_bytes: int = DEFAULT_MAX_BYTES


async def follow_session(
    settings: TailSettings, session_id: str, printer: Printer, publisher: SessionTargetPublisher
) -> None:
    """Print a session's events until it closes or ``--count`` is reached.

    See `run_tail` for the errors.
    """
    stream = _connect(
        f"{settings.url}/session/{session_id}",
        settings,
        printer,
        last_event_id="0" if settings.from_start else settings.last_event_id,
    )
    left = settings.count
    async with stream:
        events = follow_across_restarts(
            stream,
            retry_timeout=settings.retry_timeout,
            make=partial(_recreate_session, publisher) if settings.create else None,
            say=printer.print_status,
        )
        async for event in events:
            if event.id is None:
                printer.control(event)
                continue
            printer.event(event)
            if left is not None:
                left -= 1
                if left == 0:
                    return


async def follow_channels(
    settings: TailSettings, channels: tuple[str, ...], printer: Printer
) -> None:
    """Print channel events until ``--count`` is reached, then the cursor to resume from.

    See `run_tail` for the errors.
    """
    stream = _connect(
        settings.url,
        settings,
        printer,
        channels=channels,
        last_event_id=settings.last_event_id,
        tail=settings.newest,
        from_beginning=settings.from_start,
        tags=settings.tags or None,
        allow_partial=True,  # the printer reports the denied channels
    )
    left = settings.count
    done = settings.last_event_id
    try:
        async with stream:
            async for event in stream:
                if event.id is None:
                    printer.control(event)
                else:
                    printer.event(event)
                    left = None if left is None else left - 1
                done = event.cursor or done
                if left == 0:
                    return
    finally:
        if done is not None:
            printer.print_status(f"to resume: --last-event-id {done}")


def _connect(url: str, settings: TailSettings, printer: Printer, **options: Any) -> ClientStream:
    with as_usage_error(ValueError):
        return connect(
            url,
            token=settings.token,
            on_state=printer.state,
            max_event_bytes=settings.max_event_bytes,
            **options,
        )


async def _recreate_session(publisher: SessionTargetPublisher) -> None:
    try:
        await publisher.attach()
    except RetryableError:
        pass  # the stream retries until the server is available
    except RejectedError as refused:
        raise CommandFailed(str(refused)) from None


async def follow_across_restarts(
    stream: ClientStream,
    *,
    retry_timeout: float,
    make: Callable[[], Awaitable[None]] | None = None,
    say: Callable[[str], None],
    rng: Callable[[], float] = random.random,
) -> AsyncIterator[StreamEvent]:
    """Yield an open stream's events, waiting for its session after a server restart.

    A session that disappears without ``session_closed`` was lost in a restart, and its publisher
    may recreate it. The stream reopens at its old cursor, and the server reports the new epoch.

    Args:
        stream: a stream that has connected at least once.
        retry_timeout: total seconds to wait per outage.
        make: recreates the session before each attempt, if given.
        say: receives one status message per outage.
        rng: returns a number in [0, 1), for jitter.

    Raises:
        StreamRefused: the wait timed out, or the stream was rejected for another reason.
        ClientError: the stream failed.
    """
    connects = attempt = 0
    left = retry_timeout
    while True:
        try:
            event = await anext(stream)
        except StopAsyncIteration:
            return
        except StreamRefused as refusal:
            if refusal.status != 404 or refusal.code != _NOT_FOUND:
                raise
            if stream.statistics().connects != connects:
                connects = stream.statistics().connects
                attempt = 0
                left = retry_timeout
                say("session is gone; " + ("recreating it" if make else "waiting for it"))
            if left <= 0:
                raise
            # The first attempt needs no delay if we recreate the session ourselves.
            delay = 0.0 if make and not attempt else min(left, retry_delay(attempt or 1, None, rng))
            attempt += 1
            left -= delay
            await asyncio.sleep(delay)
            if make is not None:
                await make()
            await stream.reopen(stream.cursor, _separate_epoch(stream))
        else:
            yield event


def _separate_epoch(stream: ClientStream) -> str | None:
    """Return the epoch only if the cursor is a bare number."""
    return stream.epoch if (stream.cursor or "").isdigit() else None


class Printer:
    """Prints events on stdout, as text or JSON envelopes, and connection status on stderr."""

    def __init__(self, as_json: bool, url: str) -> None:
        self._url = url
        self._as_json = as_json
        self._styled = styled(sys.stdout)

    def event(self, event: StreamEvent) -> None:
        """Print an event. Raises the errors of `write_line`."""
        if self._as_json:
            line = compact(event.envelope)
        else:
            prefix = f"{event.id!s:>6} {format_timestamp(event.meta)}"
            if event.channel is not None:
                prefix += f" {event.channel}"
            kind = bold(printable(event.type), self._styled)
            line = f"{dim(printable(prefix), self._styled)} {kind} {compact(event.data)}"
        write_line(line)

    def control(self, event: StreamEvent) -> None:
        """Print a control frame, summarizing ``stream_open``."""
        match event.type, event.data:
            case "stream_cursor", _:
                pass  # only advances the cursor
            case "stream_open", {"channels": dict(channels), "denied": dict(denied)}:
                self.print_status(f"open: {', '.join(map(str, channels))}")
                for name, code in denied.items():
                    self.print_status(f"subscription denied: {name}, {code}")
            case type_, data:
                self.print_status(f"{type_} {compact(data)}")

    def state(self, state: StreamState) -> None:
        """Print the delay and reason of a reconnect."""
        if state.phase == "waiting":
            cause = explain_unreachable(state.cause, self._url) or state.cause
            self.print_status(f"retrying in {state.delay:.1f} s: {cause}")

    def print_status(self, text: str) -> None:
        """Print a status line."""
        print_status(text)
