"""``tidegate publish``: one event, or events as lines of standard input."""

from __future__ import annotations

import asyncio
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any

import typer

from tidegate._internal.extras import require_posix
from tidegate.cli.console import CommandFailed, complain, say, write_line
from tidegate.cli.interrupts import run_command
from tidegate.cli.names import ChannelTarget
from tidegate.cli.options import (
    DEFAULT_URL,
    Encoding,
    TargetName,
    Token,
    Url,
    base_url,
    parse_tags,
    parse_target_argument,
)
from tidegate.cli.publishing.publisher import RejectedError, RetryableError, build_publisher
from tidegate.cli.publishing.records import (
    CHANNEL_FIELDS,
    SESSION_FIELDS,
    Readable,
    RecordReader,
    parse_json,
    unsendable,
)
from tidegate.cli.render import compact

if TYPE_CHECKING:
    from collections.abc import Iterator

    from tidegate.cli.publishing.publisher import TargetPublisher
    from tidegate.cli.publishing.records import BadRecord, Record


_NOT_NEWER = 3  # the exit status
_BATCH_EVENTS = 256
_ONE_ATTEMPT = 15.0  # seconds
_BATCH_BYTES = 512 * 1024


def publish(
    *,
    target: TargetName,
    type_: Annotated[
        str | None,
        typer.Argument(metavar="TYPE", help="The event's type.", show_default=False),
    ] = None,
    data: Annotated[
        str | None,
        typer.Argument(
            metavar="DATA", help="The event's data as JSON. Defaults to null.", show_default=False
        ),
    ] = None,
    url: Url = DEFAULT_URL,
    token: Token = None,
    text: Annotated[
        bool, typer.Option("--text", help="Treat DATA as a literal string, not JSON.")
    ] = False,
    stdin: Annotated[
        bool, typer.Option("--stdin", help="Publish each line of standard input as it arrives.")
    ] = False,
    ndjson: Annotated[
        bool,
        typer.Option("--ndjson", help="Like --stdin, but every line must be a JSON event."),
    ] = False,
    encoding: Encoding = None,
    tags: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY:VALUE",
            show_default=False,
            help="Tag the event (channels only); repeatable.",
        ),
    ] = None,
    version: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            show_default=False,
            help="Publish only if N exceeds the channel's last version.",
        ),
    ] = None,
    idempotency_key: Annotated[
        str | None,
        typer.Option(
            metavar="KEY",
            show_default=False,
            help="Skip the event if the channel recently received the same key.",
        ),
    ] = None,
    create: Annotated[bool, typer.Option(help="Create the session if it does not exist.")] = True,
    patience: Annotated[
        float,
        typer.Option(
            min=0.0,
            metavar="SECONDS",
            help="How long to retry failures that are safe to retry.",
        ),
    ] = 10.0,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print the result for the last event as JSON.")
    ] = False,
) -> None:
    """Publish one event, or each line of standard input, and print the last event's id.

    With --stdin, a line is an event if it is a JSON object with a string "type" and optional "data"
    and "meta". Channels also accept "tags", "version" and "idempotencyKey". Any other line is
    published as the text of a "message" event, and their count is printed on stderr. With --ndjson,
    empty lines are skipped and any other such line stops the command with status 2; only the lines
    before it are published.

    Lines that arrive together are sent in one request. Publishing to a channel is retried for up to
    --patience seconds, without duplicates while the channel retains the idempotency key.
    For a session, a request is retried only if that cannot publish the event twice.

    A line ends in LF, CRLF or CR. Input is UTF-8, unless you pass --encoding, such as utf-16, or
    utf-16-le if it has no byte order mark. An undecodable line stops the command with status 2, as
    does a NUL byte without --encoding. On Ctrl-C, stderr shows how many events were published, and
    which lines may or may not have been.

    The exit status is 3 if nothing was published because --version does not exceed the channel's.
    A duplicate idempotency key is no failure.
    """
    where = parse_target_argument(target)
    to_channel = isinstance(where, ChannelTarget)
    single = _channel_fields(tags or [], version, idempotency_key)
    if not to_channel and single:
        raise CommandFailed("--tags, --version and --idempotency-key are for channels", 2)
    if to_channel and not create:
        raise CommandFailed("--no-create is for sessions; channels are created on first use", 2)
    publisher = build_publisher(
        where,
        base_url(url),
        token=token,
        create=create,
        retries=patience > 0,
        deadline=patience or _ONE_ATTEMPT,
    )
    if stdin or ndjson:
        if type_ is not None:
            raise CommandFailed("TYPE and DATA cannot be combined with --stdin or --ndjson", 2)
        if single:
            raise CommandFailed(
                "with --stdin or --ndjson, set tags, version and idempotencyKey in each line", 2
            )
        require_posix("Publishing from stdin")
        fields = CHANNEL_FIELDS if to_channel else SESSION_FIELDS
        reader = RecordReader(ndjson=ndjson, fields=fields, encoding=encoding)
        last = run_command(publish_input(publisher, Readable(_stdin()), reader))
    elif type_ is None:
        raise CommandFailed("pass the event's TYPE, or --stdin", 2)
    else:
        _check_arguments(type_, data or "", *(tags or []))
        event: dict[str, Any] = {"type": type_, **single}
        if data is not None:
            event["data"] = data if text else _json(data)
        problem = unsendable(event)
        if problem is not None:
            raise CommandFailed(f"the event {problem}", 2)
        last = run_command(publish_one(publisher, event))
        if last is None:
            if as_json:
                write_line(compact(publisher.receipt()))
            raise typer.Exit(_NOT_NEWER)
    if last is not None:
        write_line(compact(publisher.receipt()) if as_json else str(last))


def _check_arguments(*arguments: str) -> None:
    """Reject arguments with undecodable bytes, which Python passes on as surrogates."""
    try:
        for argument in arguments:
            argument.encode()
    except UnicodeEncodeError as error:
        raise CommandFailed(
            f"the argument {error.object[:80]!a} is not UTF-8; use --stdin with --encoding", 2
        ) from None


def _channel_fields(tags: list[str], version: int | None, key: str | None) -> dict[str, Any]:
    """Return the channel-only event fields that were given."""
    given = {"tags": parse_tags(tags) or None, "version": version, "idempotencyKey": key}
    return {name: value for name, value in given.items() if value is not None}


async def publish_one(publisher: TargetPublisher, event: dict[str, Any]) -> int | str | None:
    """Publish an event and return its id, or ``None`` if its version was suppressed.

    Raises:
        CommandFailed: the server rejected the event or did not respond.
    """
    async with publisher:
        try:
            given_key = "idempotencyKey" in event
            last = await publisher.publish([event])
        except (RetryableError, RejectedError) as error:
            raise CommandFailed(str(error)) from None
    receipt = publisher.receipt()
    if receipt.get("suppressed"):
        say(f"not published: version {event['version']} is not above the channel's")
        return None
    if receipt.get("duplicate") and given_key:
        say("not published again: the idempotency key was already used")
    return last


async def publish_input(
    publisher: TargetPublisher, source: Readable, reader: RecordReader
) -> int | str | None:
    """Publish lines until EOF and return the last event's id, if any.

    On cancellation, prints how many were published and which have an unknown outcome.

    Raises:
        CommandFailed: a line is invalid or rejected, or the input is unreadable. The message gives
            the line number and how many events were published before it.
    """
    sent = _Progress()
    try:
        async with publisher:
            while chunk := await _read(source, sent):
                await _publish_records(publisher, *reader.feed(chunk), sent)
            await _publish_records(publisher, *reader.close(), sent)
    except asyncio.CancelledError:
        complain(f"interrupted; {sent.describe_interruption()}")
        raise
    if sent.plain:
        say(f"{sent.count} published, {sent.plain} of them plain lines, as type 'message'")
    return sent.last


@dataclass(slots=True)
class _Progress:
    """Publishing progress, for status and error messages."""

    count: int = 0
    plain: int = 0
    last: int | str | None = None
    in_flight: str | None = None

    def describe_failure(self) -> str:
        """Describe the progress before an error."""
        summary = self._summary()
        return summary if self.last is None else f"before it {summary}; nothing after it"

    def describe_interruption(self) -> str:
        """Describe the progress at an interruption, including any request in flight."""
        if self.in_flight is None:
            return self._summary()
        if self.last is None:
            return f"{self.in_flight} may have been published"
        return f"{self._summary()}, and {self.in_flight} may have been"

    def _summary(self) -> str:
        if self.last is None:
            return "nothing was published"
        events = "1 event was" if self.count == 1 else f"{self.count} events were"
        return f"{events} published, up to id {self.last}"


async def _read(source: Readable, sent: _Progress) -> bytes:
    try:
        return await source.read()
    except OSError as error:
        problem = f"standard input cannot be read: {error.strerror}"
        raise CommandFailed(f"{problem}; {sent.describe_failure()}") from None


async def _publish_records(
    publisher: TargetPublisher, records: list[Record], problem: BadRecord | None, sent: _Progress
) -> None:
    for batch in _batches(records):
        try:
            await _send(publisher, batch, sent)
        except RejectedError as refusal:
            if not refusal.invalid_events:
                raise CommandFailed(f"{refusal}; {sent.describe_failure()}") from None
            # A batch is rejected as a whole. Send each line separately to find the invalid one.
            await _send_singly(publisher, batch, sent)
    if problem is not None:
        raise CommandFailed(f"{problem}; {sent.describe_failure()}", 2)


async def _send_singly(publisher: TargetPublisher, batch: list[Record], sent: _Progress) -> None:
    for record in batch:
        try:
            await _send(publisher, [record], sent)
        except RejectedError as refusal:
            message = f"line {record.number}: {refusal}; {sent.describe_failure()}"
            raise CommandFailed(message) from None


async def _send(publisher: TargetPublisher, batch: list[Record], sent: _Progress) -> None:
    sent.in_flight = f"line {batch[0].number}"
    if len(batch) > 1:
        sent.in_flight = f"lines {batch[0].number} to {batch[-1].number}"
    try:
        sent.last = await publisher.publish([record.event for record in batch])
    except RetryableError as error:
        # A request without a response, or some of its events, may have been stored.
        raise CommandFailed(f"{sent.in_flight}: {error}; {sent.describe_interruption()}") from None
    sent.in_flight = None
    sent.count += len(batch)
    sent.plain += sum(record.plain for record in batch)


def _batches(records: list[Record]) -> Iterator[list[Record]]:
    batch: list[Record] = []
    size = 0
    for record in records:
        size += record.size
        if batch and (len(batch) >= _BATCH_EVENTS or size > _BATCH_BYTES):
            yield batch
            batch = []
            size = record.size
        batch.append(record)
    if batch:
        yield batch


def _stdin() -> int:
    if sys.stdin is None:
        raise CommandFailed("standard input is closed, so there is nothing to publish", 2)
    return sys.stdin.fileno()


def _json(text: str) -> Any:
    try:
        return parse_json(text.removeprefix("\ufeff"))
    except ValueError as error:
        raise CommandFailed(
            f"DATA is not JSON ({error}); quote a string '\"like this\"', or pass --text",
            2,
        ) from None
