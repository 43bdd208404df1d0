"""Console output: when it is styled, and how a closed stdout is handled."""

import asyncio
import io
import os
import pty
import subprocess
import sys

import pytest

from tests.cli.commands import environment, redirected
from tidegate.cli.console import (
    bold,
    complain,
    dim,
    say,
    styled,
    when_stdout_is_gone,
)


@pytest.fixture
def terminal():
    ours, theirs = pty.openpty()
    with open(theirs, "w") as stream:  # noqa: PTH123 - a descriptor, not a path
        yield stream
    os.close(ours)


def test_a_pipe_is_not_styled():
    assert not styled(io.StringIO())


@pytest.mark.parametrize(("name", "value"), [("NO_COLOR", "1"), ("TERM", "dumb")])
def test_a_terminal_is_styled_unless_the_user_opts_out(terminal, monkeypatch, name, value):
    monkeypatch.setenv("TERM", "xterm")
    assert styled(terminal)
    monkeypatch.setenv(name, value)
    assert not styled(terminal)


def test_styles_wrap_text_only_when_enabled():
    assert dim("a", True) == "\x1b[2ma\x1b[0m"
    assert bold("a", True) == "\x1b[1ma\x1b[0m"
    assert dim("a", False) == bold("a", False) == "a"


@pytest.mark.parametrize(
    ("raw", "shown"),
    [
        ("\x1b]0;title\x07\x1b[2J", "\\u001b]0;title\\u0007\\u001b[2J"),
        ("\x9b31m\x7f", "\\u009b31m\\u007f"),
        ("one\r\ntwo\u2028three", "one  two\\u2028three"),
        ("txt.\u202eexe", "txt.\\u202eexe"),
        ("\udc1b", "\\udc1b"),
    ],
)
def test_messages_escape_control_characters(capsys, raw, shown):
    complain(raw)
    say(raw)
    say(raw, dimmed=True)
    assert capsys.readouterr() == ("", f"tidegate: {shown}\n{shown}\n\x1b[2m{shown}\x1b[0m\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("redirections", "status", "stderr"),
    [
        (">/dev/full", 1, "tidegate: No space left on device\n"),
        (">/dev/full 2>/dev/full", 1, ""),
        pytest.param(">&-", 0, "", marks=pytest.mark.long),
        ("<&- >&- 2>&-", 0, ""),
    ],
)
@pytest.mark.parametrize("option", [pytest.param("--version", marks=pytest.mark.long), "--help"])
def test_unwritable_help_exit_status(option, redirections, status, stderr):
    done = redirected(redirections, option)
    assert (done.returncode, done.stdout, done.stderr) == (status, "", stderr)


@pytest.mark.slow
@pytest.mark.parametrize("redirections", ["2>/dev/full", "2>&-"])
def test_unwritable_stderr_keeps_the_exit_status(redirections):
    done = redirected(redirections, "tail")
    assert (done.returncode, done.stdout, done.stderr) == (2, "", "")


@pytest.mark.slow
def test_closed_stderr_pipe_is_ignored():
    source = "from tidegate.cli.console import *; complain('x'); raise SystemExit(flush_streams(0))"
    process = subprocess.Popen(
        [sys.executable, "-c", source],
        stderr=subprocess.PIPE,
        env=environment(),
    )
    process.stderr.close()
    assert process.wait(30) == 0


class Stdout(io.TextIOWrapper):
    """The writing end of a pipe in place of stdout."""

    def __init__(self):
        self.reader, writer = os.pipe()
        super().__init__(os.fdopen(writer, "wb"))


@pytest.fixture
def stdout():
    stream = Stdout()
    yield stream
    stream.close()


async def test_closed_stdout_cancels_the_task(stdout, monkeypatch):
    monkeypatch.setattr(sys, "stdout", stdout)
    asyncio.get_running_loop().call_soon(os.close, stdout.reader)
    with when_stdout_is_gone() as gone:
        with pytest.raises(asyncio.CancelledError):
            async with asyncio.timeout(20):
                await asyncio.Event().wait()
        assert gone.is_set()
    asyncio.current_task().uncancel()


async def test_open_stdout_does_not_cancel(stdout, monkeypatch):
    monkeypatch.setattr(sys, "stdout", stdout)
    with when_stdout_is_gone() as gone:
        stdout.write("a line\n")
        stdout.flush()
        await asyncio.sleep(0)
    assert not gone.is_set()
    assert os.read(stdout.reader, 100) == b"a line\n"
    os.close(stdout.reader)


async def test_non_pipe_stdout_is_not_watched(monkeypatch):
    monkeypatch.setattr(sys, "stdout", io.StringIO())
    with when_stdout_is_gone() as gone:
        await asyncio.sleep(0)
    assert not gone.is_set()
