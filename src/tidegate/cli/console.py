"""Terminal output: results go to stdout; status and one-line errors go to stderr."""

from __future__ import annotations

import asyncio
import contextlib
import os
import stat
import sys
from typing import TYPE_CHECKING, Final, TextIO

from rich.console import Console

from tidegate.cli.render import printable

if TYPE_CHECKING:
    from collections.abc import Iterator


BROKEN_PIPE: Final = 141
"""Exit status when stdout's reader has gone, matching a shell's status for SIGPIPE."""


class CommandFailed(Exception):
    """An error to print without a traceback. `exit_code` is 2 for a usage error."""

    def __init__(self, message: str, exit_code: int = 1) -> None:
        super().__init__(message)
        self.exit_code = exit_code


class ReaderGone(Exception):
    """The reader closed stdout. Reported only through the exit status."""


@contextlib.contextmanager
def as_usage_error(*kinds: type[Exception]) -> Iterator[None]:
    """Convert these exceptions to `CommandFailed` with the same message and exit status 2."""
    try:
        yield
    except kinds as error:
        raise CommandFailed(str(error), 2) from None


def complain(message: str) -> None:
    """Print an error on stderr, prefixed with the program name."""
    say(f"tidegate: {message}")


def say(message: str, *, dimmed: bool = False) -> None:
    """Print one line on stderr, ignoring write errors.

    Non-printable characters are escaped, so untrusted text cannot control the terminal.
    """
    with contextlib.suppress(OSError):
        sys.stderr.write(dim(printable(message), dimmed) + "\n")
        sys.stderr.flush()


def print_status(text: str) -> None:
    """Print a dimmed connection status on stderr."""
    say(f"     · {text}", dimmed=styled(sys.stderr))


def write_line(line: str) -> None:
    """Print a line on stdout and flush it.

    Raises:
        ReaderGone: the reader closed stdout.
        CommandFailed: the write failed, for example on a full disk.
    """
    try:
        sys.stdout.write(line + "\n")
        sys.stdout.flush()
    except BrokenPipeError:
        raise ReaderGone from None
    except OSError as error:
        raise CommandFailed(_not_written(error)) from None


def styled(stream: TextIO) -> bool:
    """Return whether `stream` supports ANSI styles, honouring ``NO_COLOR`` and ``FORCE_COLOR``."""
    console = Console(file=stream)
    return console.is_terminal and not console.is_dumb_terminal and not console.no_color


def dim(text: str, on: bool) -> str:
    """Return ``text`` dimmed, if styles are on."""
    return f"\x1b[2m{text}\x1b[0m" if on else text


def bold(text: str, on: bool) -> str:
    """Return ``text`` in bold, if styles are on."""
    return f"\x1b[1m{text}\x1b[0m" if on else text


def flush_streams(status: int) -> int:
    """Flush stdout and stderr, and return the final exit status.

    A closed stdout pipe gives `BROKEN_PIPE`. Another stdout error is printed and turns status 0
    into 1. Errors on stderr are ignored.
    """
    problem = _flush(sys.stdout)
    if isinstance(problem, BrokenPipeError):
        status = BROKEN_PIPE
    elif problem is not None and status == 0:
        complain(_not_written(problem))
        status = 1
    _flush(sys.stderr)
    return status


def _flush(stream: TextIO) -> OSError | None:
    try:
        stream.flush()
    except OSError as error:
        # Otherwise the interpreter's final flush would report the error again.
        null = os.open(os.devnull, os.O_WRONLY)
        os.dup2(null, stream.fileno())
        os.close(null)
        return error
    return None


def _not_written(error: OSError) -> str:
    return f"stdout cannot be written: {error.strerror or error}"


@contextlib.contextmanager
def when_stdout_is_gone() -> Iterator[asyncio.Event]:
    """Cancel the current task when the reader of a stdout pipe exits.

    Otherwise ``tidegate tail … | head -1`` would run until the next event. The yielded event is set
    to distinguish this cancellation from others.
    """
    gone = asyncio.Event()
    task = asyncio.current_task()
    loop = asyncio.get_running_loop()
    descriptor = _pipe_of(sys.stdout)
    if sys.platform == "win32" or descriptor is None or task is None:  # Windows polls no pipes
        yield gone
        return

    def cancel() -> None:
        # The write end of a pipe polls as readable only on error.
        loop.remove_reader(descriptor)
        gone.set()
        task.cancel()

    loop.add_reader(descriptor, cancel)
    try:
        yield gone
    finally:
        loop.remove_reader(descriptor)


def _pipe_of(stream: TextIO) -> int | None:
    try:
        descriptor = stream.fileno()
        is_pipe = stat.S_ISFIFO(os.fstat(descriptor).st_mode)
    except OSError, ValueError:
        return None
    return descriptor if is_pipe else None
