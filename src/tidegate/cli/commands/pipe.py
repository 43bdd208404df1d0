"""``tidegate pipe``: run a command and publish its output while it runs."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import signal
import subprocess
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer
from typer.core import TyperCommand

from tidegate._internal.extras import require_posix
from tidegate.cli.console import CommandFailed, complain
from tidegate.cli.names import ChannelTarget
from tidegate.cli.options import (
    DEFAULT_URL,
    Encoding,
    TargetName,
    Token,
    Url,
    base_url,
    parse_target_argument,
)
from tidegate.cli.publishing.child import Child, Echo
from tidegate.cli.publishing.encoding import ENCODING_EXAMPLES
from tidegate.cli.publishing.lines import Line, LineSplitter
from tidegate.cli.publishing.output import OutputQueue, OutputSender
from tidegate.cli.publishing.publisher import RejectedError, RetryableError, build_publisher
from tidegate.cli.publishing.waits import print_retry

if TYPE_CHECKING:
    from collections.abc import Collection, Coroutine, Iterator, Sequence

    from tidegate.cli.names import Target
    from tidegate.cli.publishing.publisher import TargetPublisher


_STREAMS = {1: "stdout", 2: "stderr"}

# Idle and total time limits for descendants that keep the output open after the command exits.
_SILENT_SECONDS = 2.0
_GRACE_SECONDS = 5.0
# How long to retry after a signal has stopped the command. Service managers kill after 10 s.
_STOP_SECONDS = 3.0
# How long the updates of a progress bar collect before they are published as one event.
_PROGRESS_SECONDS = 0.25


@dataclass(frozen=True, slots=True)
class PipeSettings:
    """The parsed options of ``tidegate pipe``; see `pipe` for their meaning."""

    url: str
    target: Target
    command: Sequence[str]
    token: str | None = None
    retry_timeout: float = 60.0
    quiet: bool = False
    encoding: str | None = None


def pipe(
    *,
    target: TargetName,
    command: Annotated[
        list[str],
        typer.Argument(
            metavar="COMMAND",
            help="The program and its arguments. It runs without a shell.",
            show_default=False,
        ),
    ],
    url: Url = DEFAULT_URL,
    token: Token = None,
    patience: Annotated[
        float,
        typer.Option(
            min=0.0,
            metavar="SECONDS",
            help="How long to block the command while the server is unavailable.",
        ),
    ] = 60.0,
    quiet: Annotated[
        bool, typer.Option("--quiet", "-q", help="Do not echo the command's output.")
    ] = False,
    encoding: Encoding = None,
) -> None:
    """Run a command and publish its output lines as events.

    Each line becomes an "output" event with {"stream": "stdout" or "stderr", "line": TEXT}. Lines
    over 64 KiB are split, and a line with a CR, such as a progress bar, is published in parts while
    it grows. All parts but the last have "partial": true. The final event is "exit" with
    {"code": N} or {"signal": "SIGTERM"}. Order is preserved within stdout and within stderr.
    Output is read as UTF-8 unless you pass --encoding. Undecodable bytes become U+FFFD, with a
    warning. "meta.seq" numbers the lines. A channel receives each line once, and "meta.run"
    identifies the run. In a session, a retry can duplicate a line, with the same number.

    While the server is unavailable, the command blocks as on a full pipe. After --patience it
    continues and its lines are dropped; an "output_lost" event with {"lines": N} reports them when
    the server recovers. An outage never kills the command, but the command is not started until the
    server is reachable.

    The command runs in its own process group and cannot read from the terminal. SIGINT, SIGTERM,
    SIGHUP and SIGQUIT are forwarded to the group. After it exits, output from its descendants is
    read for up to 5 seconds, or until 2 seconds of silence or one of those signals. If a signal
    stopped the command, an unavailable server is retried for 3 seconds instead of --patience. Under
    nohup, both processes ignore SIGHUP.

    The exit status is the command's, 128 + N after signal N, 127 if it is not found, or 126 if it
    cannot be executed. Status 0 becomes 1 if lines could not be published or echoed, except for a
    broken pipe.
    """
    require_posix("`tidegate pipe`")
    settings = PipeSettings(
        base_url(url), parse_target_argument(target), command, token, patience, quiet, encoding
    )
    raise typer.Exit(asyncio.run(run_pipe(settings)))


async def run_pipe(settings: PipeSettings) -> int:
    """Run the command, publish its output and return the exit status.

    Cancellation terminates the command's process group.

    Raises:
        CommandFailed: the target is unavailable, so the command was not run.
    """
    run = f"pipe-{secrets.token_hex(4)}"
    publisher = build_publisher(settings.target, settings.url, token=settings.token, client_id=run)
    # Session events already identify the run through `originatorClientId`.
    meta = {"run": run} if isinstance(settings.target, ChannelTarget) else {}
    async with publisher:
        try:
            await publisher.attach(settings.retry_timeout)
        except (RetryableError, RejectedError) as error:
            raise CommandFailed(f"{error}; the command was not run") from None
        return await _Run(settings, publisher, meta).run()


class _Run:
    """One execution of a command, whose output is echoed and published."""

    def __init__(
        self, settings: PipeSettings, publisher: TargetPublisher, meta: dict[str, Any]
    ) -> None:
        self._settings = settings
        self._meta = meta
        self._queue = OutputQueue()
        self._sender = OutputSender(
            self._queue,
            publisher.publish,
            retry_timeout=settings.retry_timeout,
            on_room=self._apply_backpressure,
            on_wait=self._on_wait,
            on_lost=self._on_lost,
        )
        self._echo = None if settings.quiet else Echo(self._apply_backpressure)
        self._splitters = {number: LineSplitter(encoding=settings.encoding) for number in _STREAMS}
        self._progress_timer: asyncio.TimerHandle | None = None
        self._seq = 0
        self._child = Child(settings.command, self._output, stdin=_stdin())
        self._running = False
        # Signals received before the command started; None afterwards.
        self._early: set[int] | None = set()
        self._forwarded: set[int] = set()
        self._interrupted = asyncio.Event()

    async def run(self) -> int:
        try:
            with self._forwarded_signals():
                # With a task group, a failed sender terminates the command instead of blocking it.
                async with asyncio.TaskGroup() as group:
                    sending = group.create_task(self._sender.run(), name="tidegate-pipe-sender")
                    status, last = await self._command()
                    for number, splitter in self._splitters.items():
                        self._publish(number, splitter.close())
                    self._sender.finish(last)
                if self._echo is not None:
                    await self._unless_interrupted(self._echo.drain())
        finally:
            if self._progress_timer is not None:
                self._progress_timer.cancel()
            if self._echo is not None:
                self._echo.close()
        return self._report(status, complete=sending.result())

    async def _command(self) -> tuple[int, dict[str, Any]]:
        """Run the command to the end of its output; return its status and the last event."""
        name = ascii(self._settings.command[0])
        try:
            async with self._child as child:
                self._running = True
                self._forward_early_signals()
                self._apply_backpressure()
                code = await child.wait()
                # A command that survives SIGHUP was asked to reload, not to stop.
                if self._forwarded - {signal.SIGHUP} or -code in self._forwarded:
                    asyncio.get_running_loop().call_later(_STOP_SECONDS, self._sender.abandon)
                await self._unless_interrupted(child.drain(_SILENT_SECONDS, _GRACE_SECONDS))
                self._running = False
        except FileNotFoundError:
            return self._not_started(127, f"command not found: {name}")
        except OSError as error:
            return self._not_started(126, f"{name} cannot be executed: {error.strerror}")
        return exit_status(code), self._exit(exit_data(code))

    def _not_started(self, code: int, problem: str) -> tuple[int, dict[str, Any]]:
        self._forward_early_signals()
        complain(problem)
        return code, self._exit({"code": code, "error": problem})

    def _exit(self, data: dict[str, Any]) -> dict[str, Any]:
        meta = {"meta": self._meta} if self._meta else {}
        return {"type": "exit", "data": data, **meta}

    def _output(self, number: int, data: bytes) -> None:
        if self._echo is not None:
            self._echo.write(number, data)
        self._publish(number, self._splitters[number].feed(data))
        if self._progress_timer is None and self._splitters[number].has_progress:
            loop = asyncio.get_running_loop()
            self._progress_timer = loop.call_later(_PROGRESS_SECONDS, self._publish_progress)
        self._apply_backpressure()

    def _publish_progress(self) -> None:
        self._progress_timer = None
        for number, splitter in self._splitters.items():
            self._publish(number, splitter.take_progress())
        self._apply_backpressure()

    def _publish(self, number: int, lines: list[Line]) -> None:
        for line in lines:
            self._seq += 1
            data: dict[str, Any] = {"stream": _STREAMS[number], "line": line.text}
            if line.partial:
                data["partial"] = True
            event = {"type": "output", "data": data, "meta": {"seq": self._seq, **self._meta}}
            self._sender.put(event, len(msgspec.json.encode(event)))

    def _apply_backpressure(self) -> None:
        """Pause reading while the publish queue or the echo is full."""
        if not self._running:
            return
        if self._sender.full or (self._echo is not None and self._echo.full):
            self._child.pause()
        else:
            self._child.resume()

    def _on_wait(self, attempt: int, delay: float, why: str) -> None:
        print_retry(attempt, delay, self._settings.retry_timeout, why)

    def _on_lost(self, why: str) -> None:
        complain(f"the output is no longer published: {why}")

    @contextlib.contextmanager
    def _forwarded_signals(self) -> Iterator[None]:
        loop = asyncio.get_running_loop()
        numbers = [signal.SIGINT, signal.SIGTERM, signal.SIGQUIT]
        # nohup ignores SIGHUP. The command inherits that only if no handler replaces it.
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
            numbers.append(signal.SIGHUP)
        for number in numbers:
            loop.add_signal_handler(number, self._signalled, number)
        try:
            yield
        finally:
            for number in numbers:
                loop.remove_signal_handler(number)

    def _signalled(self, number: int) -> None:
        if self._early is not None:
            self._early.add(number)
            return
        if self._running:
            self._forwarded.add(number)
            self._child.send_signal(number)
        if not self._running or self._child.exited:
            # The command has exited, so stop waiting for the server and remaining output.
            self._interrupted.set()
            self._sender.abandon()

    def _forward_early_signals(self) -> None:
        """Handle the signals received during startup."""
        early = self._early
        self._early = None
        for number in early or ():
            self._signalled(number)

    async def _unless_interrupted(self, work: Coroutine[Any, Any, object]) -> None:
        """Wait for `work`, cancelling it if a signal arrives first."""
        working = asyncio.create_task(work)
        interrupted = asyncio.create_task(self._interrupted.wait())
        try:
            await asyncio.wait([working, interrupted], return_when=asyncio.FIRST_COMPLETED)
            if working.done():
                working.result()
        finally:
            working.cancel()
            interrupted.cancel()

    def _report(self, status: int, *, complete: bool) -> int:
        encoding = self._settings.encoding or "utf-8"
        for number, splitter in self._splitters.items():
            if splitter.first_invalid is not None:
                complain(
                    f"line {splitter.first_invalid} of {_STREAMS[number]} is not "
                    f"{encoding.upper()}, and its undecodable bytes were published as U+FFFD; "
                    f"pass the command's encoding, such as {ENCODING_EXAMPLES}"
                )
        lost = self._queue.lost
        if lost:
            lines = "1 line" if lost == 1 else f"{lost} lines"
            complain(f"{lines} of the output could not be published")
        if not complete:
            complain("the command's exit status could not be published")
        unwritten = None if self._echo is None else self._echo.problem
        if unwritten is not None:
            complain(f"the output could not be echoed: {unwritten.strerror}")
        return status or int(bool(lost) or not complete or unwritten is not None)


def exit_data(code: int) -> dict[str, Any]:
    """Build the ``exit`` event's data from a ``subprocess`` return code."""
    if code >= 0:
        return {"code": code}
    try:
        return {"signal": signal.Signals(-code).name}
    except ValueError:
        return {"signal": f"SIG{-code}"}  # real-time signals have no name


def exit_status(code: int) -> int:
    """Return the status to exit with, as a shell does: 128 + N after signal N."""
    return code if code >= 0 else 128 - code


def _stdin() -> int:
    """Pass on stdin unless it is a terminal, which a background process group cannot read."""
    try:
        descriptor = sys.stdin.fileno()
    except AttributeError, OSError, ValueError:
        return subprocess.DEVNULL  # closed, or not a file
    return subprocess.DEVNULL if os.isatty(descriptor) else descriptor


class PassthroughCommand(TyperCommand):
    """A command whose second positional argument starts another program's command line.

    Its own options go before or directly after the target. Everything from the program name or
    ``--`` onwards is passed through, as in ``pipe session/a ls -l``.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Reorder the arguments with `options_first`, then parse them."""
        valued = {
            name
            for parameter in self.params
            if parameter.param_type_name == "option" and not getattr(parameter, "is_flag", False)
            for name in parameter.opts
        }
        return super().parse_args(ctx, options_first(args, valued))


def options_first(arguments: Sequence[str], valued: Collection[str]) -> list[str]:
    """Reorder arguments as: options, ``--``, target, command.

    `valued` lists the options that consume the next argument.
    """
    options: list[str] = []
    target: list[str] = []
    left = list(arguments)
    while left:
        word = left.pop(0)
        if word == "--":
            break
        if word.startswith("-") and word != "-":
            options.append(word)
            if word in valued and left:
                options.append(left.pop(0))
        elif target:
            left.insert(0, word)
            break
        else:
            target.append(word)
    return [*options, "--", *target, *left] if target or left else options
