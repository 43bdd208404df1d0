"""``tidegate tail``: follow a session or channels, with resume."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from tidegate.cli.causes import not_let_in
from tidegate.cli.console import BROKEN_PIPE, CommandFailed, when_stdout_is_gone
from tidegate.cli.names import ChannelTarget, SessionTarget
from tidegate.cli.options import DEFAULT_URL, Token, Url, base_url, tags_of, target_of
from tidegate.cli.printer import Printer
from tidegate.cli.publisher import Away, Refused, SessionDoor, retry_delay
from tidegate.cli.render import printable
from tidegate.client import connect
from tidegate.client.cursor import Cursor
from tidegate.errors import StreamRefused
from tidegate.sse.decoder import DEFAULT_MAX_BYTES

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence

    from tidegate.client import ClientStream, StreamEvent

__all__ = [
    "TailSettings",
    "follow_channels",
    "follow_session",
    "run_tail",
    "tail",
    "through_restarts",
]

_MAX_CHANNELS = 100


_NOT_FOUND: Final = "session_not_found"


def tail(
    *,
    targets: Annotated[
        list[str],
        typer.Argument(
            metavar="TARGET...",
            help="One or several channels by their names, or one session as session/ID.",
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
            help="Begin with the newest N events of each channel.",
        ),
    ] = None,
    from_start: Annotated[
        bool,
        typer.Option(
            "--from-start",
            "--from-beginning",
            help="Begin with the oldest event that is still there.",
        ),
    ] = False,
    last_event_id: Annotated[
        str | None,
        typer.Option(
            metavar="ID",
            show_default=False,
            help="Begin after this event of a session: a number, or EPOCH-NUMBER; for channels: "
            "the cursor that an earlier tail named at its end.",
        ),
    ] = None,
    tags: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY:VALUE",
            show_default=False,
            help="Only events of channels that have this tag; repeatable: all of them.",
        ),
    ] = None,
    count: Annotated[
        int | None,
        typer.Option(
            "--count", "-n", min=1, metavar="N", show_default=False, help="End after N events."
        ),
    ] = None,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print each event's envelope as a line of JSON.")
    ] = False,
    create: Annotated[
        bool,
        typer.Option(
            "--create", help="Make the session if there is none, also after a server's restart."
        ),
    ] = False,
    patience: Annotated[
        float,
        typer.Option(
            min=0.0,
            metavar="SECONDS",
            help="How long a session that a server's restart took is waited for.",
        ),
    ] = 60.0,
    max_event_bytes: Annotated[
        int,
        typer.Option(min=1, metavar="N", help="The largest event to accept, with its envelope."),
    ] = DEFAULT_MAX_BYTES,
) -> None:
    """Print the events of a session or of channels as they come, and go on after a cut.

    Events go to stdout, one a line: id, time, the channel if it is one's, type, data. What only
    concerns this connection (control frames, waits) goes to stderr. Without --from-start, --tail or
    --last-event-id it begins with what is published from now on. A session that was there and is
    not when the server is back after a restart is waited for, --patience seconds long, or made
    again with --create. It ends with status 0 when the session is closed or --count is reached, and
    with 130 after Ctrl-C. With channels it says on stderr where another tail can go on.
    """
    target = _one_target([target_of(name) for name in targets])
    if sum((newest is not None, from_start, last_event_id is not None)) > 1:
        raise CommandFailed("--from-start, --last-event-id and --tail exclude each other", 2)
    if isinstance(target, SessionTarget):
        if newest is not None or tags:
            raise CommandFailed("--tail and --tags are for channels", 2)
        if last_event_id is not None and not _is_place(last_event_id):
            shown = printable(last_event_id[:80])
            raise CommandFailed(f"--last-event-id is NUMBER or EPOCH-NUMBER, not '{shown}'", 2)
    elif create:
        raise CommandFailed("--create is for a session; a channel is there when it is used", 2)
    settings = TailSettings(
        url=base_url(url),
        target=target,
        token=token,
        last_event_id=last_event_id,
        newest=newest,
        from_start=from_start,
        tags=tags_of(tags or []),
        count=count,
        as_json=as_json,
        create=create,
        patience=patience,
        max_event_bytes=max_event_bytes,
    )
    raise typer.Exit(asyncio.run(run_tail(settings)))


async def run_tail(settings: TailSettings) -> int:
    """Print events until the session or the count ends; return the exit status.

    Raises:
        CommandFailed: the token or the cursor is none, the session could not be made, or stdout
            cannot be written.
        ClientError: the server refused the stream, or it is none.
        ReaderGone: an event was to be printed, and nobody reads stdout any more.
    """
    printer = Printer(settings.as_json, settings.url)
    with when_stdout_is_gone() as gone, _waits_said_once():
        try:
            if isinstance(settings.target, SessionTarget):
                await _tail_session(settings, settings.target.session_id, printer)
            else:
                channels = tuple(target.channel for target in settings.target)
                await follow_channels(settings, channels, printer)
        except StreamRefused as refusal:
            if refusal.status != 401:
                raise
            raise CommandFailed(not_let_in(settings.token, refusal.message)) from None
        except asyncio.CancelledError:
            if not gone.is_set():
                raise
            return BROKEN_PIPE
    return 0


async def _tail_session(settings: TailSettings, session_id: str, printer: Printer) -> None:
    async with SessionDoor(settings.url, session_id, token=settings.token) as door:
        if settings.create:
            try:
                await door.attach()
            except (Away, Refused) as error:
                raise CommandFailed(str(error)) from None
        await follow_session(settings, session_id, printer, door)


def _one_target(
    targets: Sequence[SessionTarget | ChannelTarget],
) -> SessionTarget | tuple[ChannelTarget, ...]:
    """Return the one session, or the channels, each once."""
    channels = tuple(dict.fromkeys(one for one in targets if isinstance(one, ChannelTarget)))
    sessions = [one for one in targets if isinstance(one, SessionTarget)]
    if sessions and len(targets) > 1:
        raise CommandFailed("follow one session, or one or several channels", 2)
    if len(channels) > _MAX_CHANNELS:
        raise CommandFailed(f"a stream takes at most {_MAX_CHANNELS} channels", 2)
    return sessions[0] if sessions else channels


def _is_place(text: str) -> bool:
    cursor = Cursor.read(text)
    return cursor is not None and cursor.number is not None


@contextlib.contextmanager
def _waits_said_once() -> Iterator[None]:
    """Keep the client's log of its waits from stderr, where the printer shows them already."""

    def shown_already(record: logging.LogRecord) -> bool:
        return getattr(record, "stream_phase", None) != "waiting"

    log = logging.getLogger("tidegate.client")
    log.addFilter(shown_already)
    try:
        yield
    finally:
        log.removeFilter(shown_already)


@dataclass(frozen=True, slots=True)
class TailSettings:
    """What ``tidegate tail`` was asked to do.

    Attributes:
        url: the server's base URL.
        target: the session, or the channels.
        token: the server's token, if it wants one.
        last_event_id: where to begin; for a session a number or ``<epoch>-<number>``, for
            channels a cursor; ``None``: what comes now, or as the next two say.
        newest: begin with as many of each channel's events.
        from_start: begin with the oldest event that is still there.
        tags: print only a channel's events that have all of these.
        count: events to print; ``None`` for no end.
        as_json: print whole envelopes.
        create: make the session first if there is none, and again if a restart took it.
        patience: seconds to wait for a session that was there and is gone.
        max_event_bytes: the largest frame to accept.
    """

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
    patience: float = 60.0
    max_event_bytes: int = DEFAULT_MAX_BYTES


async def follow_session(
    settings: TailSettings, session_id: str, printer: Printer, door: SessionDoor
) -> None:
    """Print a session's events until it or the count ends.

    Raises:
        CommandFailed: the token or the cursor is none, or the session could not be made again.
        ClientError: the server refused the stream, or it is none.
        ReaderGone: nobody reads what is printed.
    """
    stream = _connect(
        f"{settings.url}/session/{session_id}",
        settings,
        printer,
        last_event_id="0" if settings.from_start else settings.last_event_id,
    )
    left = settings.count
    async with stream:
        events = through_restarts(
            stream,
            patience=settings.patience,
            make=partial(_make, door) if settings.create else None,
            say=printer.aside,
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
    """Print the events of channels until the count ends, and then where to go on.

    Raises:
        CommandFailed: the token or the cursor is none.
        ClientError: the server refused the stream, or it is none.
        ReaderGone: nobody reads what is printed.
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
            printer.aside(f"to go on behind this: --last-event-id {done}")


def _connect(url: str, settings: TailSettings, printer: Printer, **options: Any) -> ClientStream:
    try:
        return connect(
            url,
            token=settings.token,
            on_state=printer.state,
            max_event_bytes=settings.max_event_bytes,
            **options,
        )
    except ValueError as error:
        raise CommandFailed(str(error), 2) from None


async def _make(door: SessionDoor) -> None:
    try:
        await door.attach()
    except Away:
        pass  # opening the stream waits for the server
    except Refused as refused:
        raise CommandFailed(str(refused)) from None


async def through_restarts(
    stream: ClientStream,
    *,
    patience: float,
    make: Callable[[], Awaitable[None]] | None = None,
    say: Callable[[str], None],
    rng: Callable[[], float] = random.random,
) -> AsyncIterator[StreamEvent]:
    """Hand out the events of an entered stream, and go on when its session comes back.

    A session that ends says so in its stream. One that is unknown without that has died with its
    server, and whoever publishes may make it again. The stream is then opened at the place it had;
    the server tells that the history is another one.

    Args:
        stream: once open.
        patience: seconds to wait in one outage, all waits together.
        make: makes the session, before each new attempt; without it, it is only waited for.
        say: told once in each outage.
        rng: uniform in [0, 1), for the spread of the delays.

    Raises:
        StreamRefused: the patience is over, or it was refused for another reason.
        ClientError: as the stream does.
    """
    connects = attempt = 0
    left = patience
    while True:
        try:
            event = await anext(stream)
        except StopAsyncIteration:
            return
        except StreamRefused as refusal:
            if refusal.status != 404 or refusal.code != _NOT_FOUND:
                raise
            if stream.statistics().connects != connects:
                connects, attempt, left = stream.statistics().connects, 0, patience
                say("session is gone; " + ("making it again" if make else "waiting for it"))
            if left <= 0:
                raise
            # What makes the session itself has nobody to wait for, the first time.
            delay = 0.0 if make and not attempt else min(left, retry_delay(attempt or 1, None, rng))
            attempt += 1
            left -= delay
            await asyncio.sleep(delay)
            if make is not None:
                await make()
            await stream.reopen(stream.cursor, _epoch_beside(stream))
        else:
            yield event


def _epoch_beside(stream: ClientStream) -> str | None:
    """Return the epoch that a plain number needs; a cursor with its own goes alone."""
    return stream.epoch if (stream.cursor or "").isdigit() else None
