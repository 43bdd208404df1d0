"""A command that waits for its server prints one notice."""

import sys
from contextlib import ExitStack
from io import StringIO

import pytest

from tests.integration.support import serve_in_thread
from tests.support.ports import free_port
from tidegate.cli.publishing.waits import build_retry_callback, print_retry
from tidegate.client import StreamState

pytestmark = [pytest.mark.server, pytest.mark.timeout(180)]


def test_only_first_retry_is_printed(capsys):
    for attempt in (1, 2, 3):
        print_retry(attempt, 0.25, 60.0, "it is busy")
    assert capsys.readouterr() == (
        "",
        "     · retrying in 0.2 s, for up to 60 s: it is busy\n",
    )


def test_publisher_retry_uses_the_same_wording(capsys):
    told = build_retry_callback("http://127.0.0.1:1", 10.0)
    told(StreamState("waiting", 1, 0.5, "ConnectError: refused"))
    told(StreamState("waiting", 1, 0.5, "answered 503"))
    first, second = capsys.readouterr().err.splitlines()
    assert first.startswith("     · retrying in 0.5 s, for up to 10 s: no server at http://")
    assert second.endswith(": answered 503")


@pytest.mark.parametrize("target", ["session/a", "room:1"])
@pytest.mark.parametrize(("command", "rest"), [("publish", "m"), ("pipe", "-q -- echo a")])
def test_commands_wait_for_the_server(cli, monkeypatch, target, command, rest):
    class Stderr(StringIO):
        """Starts the server when the command first writes."""

        def write(self, text):
            if not self.getvalue():
                stack.enter_context(serve_in_thread(port))
            return super().write(text)

    port = free_port()
    with ExitStack() as stack, monkeypatch.context() as patch:
        patch.setattr(sys, "stderr", stderr := Stderr())
        done = cli(command, target, "--patience=100", *rest.split(), url=f"http://127.0.0.1:{port}")
    assert done.returncode == 0
    [said] = stderr.getvalue().splitlines()
    assert said.startswith("     · retrying in ")
    assert "for up to 100 s: no server at http://" in said
