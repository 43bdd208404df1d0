"""The top-level command: help, errors and exit statuses."""

import subprocess
import sys

import pytest

from tests.cli.commands import environment, tidegate
from tidegate.cli.app import run


def one_sentence(stderr):
    assert stderr.startswith("tidegate: ")
    assert stderr.count("\n") == 1
    return stderr.removeprefix("tidegate: ").strip()


def test_no_command_shows_help_and_fails(cli):
    done = cli()
    assert done.returncode == 2
    for command in ("serve", "drain", "pipe", "publish", "tail"):
        assert command in done.stdout


@pytest.mark.parametrize("command", ["serve", "drain", "pipe", "publish", "tail"])
def test_every_command_has_help(command, capfd):
    assert run([command, "--help"]) == 0
    shown = capfd.readouterr().out
    assert f"tidegate {command}" in shown
    assert "Raises:" not in shown


@pytest.mark.slow
def test_help_works_in_ascii_encoding():
    done = tidegate("tail", "--help", PYTHONIOENCODING="ascii")
    assert done.returncode == 0
    assert "--from-start" in done.stdout


def test_version_is_printed(capfd):
    assert run(["--version"]) == 0
    assert capfd.readouterr().out.startswith("tidegate 0.")


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (["tial"], "No such command 'tial'. Did you mean 'tail'? (see: tidegate --help)"),
        (["tail"], "Missing argument 'TARGET...'. (see: tidegate tail --help)"),
        (["tail", "session/a", "--frob"], "No such option: --frob (see: tidegate tail --help)"),
        (["pipe", "session/a"], "Missing argument 'COMMAND'. (see: tidegate pipe --help)"),
        (["tail", "session/a", "--url", "nowhere"], "'nowhere' is not the URL of a server"),
        (["tail", "room/1"], "'room/1' is not a valid target"),
        (["tail", "room:1", "session/a"], "follow one session, or one or several channels"),
        (["tail", "session/a", "session/b"], "follow one session, or one or several channels"),
        (["tail", *(f"r:{n}" for n in range(101))], "at most 100 channels"),
        (["tail", "room:1", "--create"], "--create is for a session"),
        (["tail", "room:1", "--tail", "0"], "'--tail'"),
        (["tail", "room:1", "--tail", "1", "--from-beginning"], "are mutually exclusive"),
        (["tail", "room:1", "--tail", "1", "--last-event-id", "x"], "are mutually exclusive"),
        (["tail", "room:1", "--last-event-id", "a b"], "a cursor must be 1 to "),
        (["tail", "room:1", "--tags", "a"], "--tags 'a' must have the form KEY:VALUE"),
        (["tail", "room:1", "--tags", ":b"], "must have the form KEY:VALUE"),
        (["tail", "room:1", "--tags", "a:1", "--tags", "a:2"], "repeats a key"),
        (["tail", "room:1", "--tags", "a:\udcff"], "a tag contains a lone surrogate"),
        (["tail", "session/a", "--tail", "1"], "--tail and --tags are for channels"),
        (["tail", "session/a", "--tags", "a:b"], "--tail and --tags are for channels"),
        (["publish", "session/a", "t", "--version", "1"], "are for channels"),
        (["publish", "session/a", "t", "--tags", "a:b"], "are for channels"),
        (["publish", "session/a", "t", "--idempotency-key", "k"], "are for channels"),
        (["publish", "room:1", "--stdin", "--version", "1"], "in each line"),
        (["publish", "room:1", "t", "--no-create"], "--no-create is for sessions"),
        (["publish", "room:1"], "pass the event's TYPE"),
        (["publish", "session/a b", "x"], "'session/a b' is not a valid session"),
        (
            ["tail", "session/a", "--token", "a b"],
            "a token must be one or more visible ASCII characters",
        ),
        (["pipe", "session/a", "--token", "", "--", "true"], "a token must be"),
        (["pipe", "session/a", "--frob", "--", "true"], "No such option: --frob"),
        (["tail", "http://h:1/session/a"], "write: --url http://h:1 session/a"),
        (["publish", "room:1", "t", "--url", "http://h\r"], "non-printable characters"),
        (["publish", "room:1", "t", "--url", "http://é..h"], "not a URL: "),
        (["pipe", "room:1", "--url", "http://é..h", "--", "true"], "not a URL: "),
        (["tail", "session/a", "--last-event-id", "zz"], "NUMBER or EPOCH-NUMBER, not 'zz'"),
    ],
)
@pytest.mark.slow
def test_usage_error_exits_with_status_2(arguments, sentence, capfd):
    assert run(arguments) == 2
    captured = capfd.readouterr()
    assert captured.out == ""
    assert sentence in one_sentence(captured.err)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("package", "command", "extras"),
    [("typer", "tail", "cli"), ("rich", "serve", "cli,server"), ("httpx", "serve", "cli,server")],
)
def test_missing_package_names_the_extra(package, command, extras):
    source = f"import sys; sys.modules[{package!r}] = None; from tidegate.cli import main; main()"
    done = subprocess.run(
        [sys.executable, "-c", source, command], capture_output=True, check=False, env=environment()
    )
    assert done.returncode == 1
    assert done.stderr.decode() == (
        f"tidegate: {package} is not installed; run: pip install 'tidegate[{extras}]'\n"
    )


@pytest.mark.slow
def test_unrelated_import_error_propagates():
    source = "import sys; sys.modules['msgspec'] = None; from tidegate.cli import main; main()"
    done = subprocess.run(
        [sys.executable, "-c", source], capture_output=True, check=False, env=environment()
    )
    assert b"ModuleNotFoundError" in done.stderr


INTERRUPTED = """
import runpy, signal, sys
class Interrupting:
    def find_spec(self, name, path=None, target=None):
        if name == sys.argv[1]:
            signal.raise_signal(signal.SIGINT)
sys.meta_path.insert(0, Interrupting())
runpy.run_module("tidegate", run_name="__main__")
"""


@pytest.mark.slow
@pytest.mark.parametrize("module", ["tidegate.cli", "typer", "rich.console", "httpx"])
def test_ctrl_c_during_import_exits_quietly(module):
    done = subprocess.run(
        [sys.executable, "-c", INTERRUPTED, module],
        capture_output=True,
        check=False,
        env=environment(),
    )
    assert (done.returncode, done.stdout, done.stderr) == (130, b"", b"")


@pytest.mark.slow
def test_help_to_closed_pipe_exits_quietly():
    process = subprocess.Popen(
        [sys.executable, "-m", "tidegate", "--help"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=environment(),
    )
    process.stdout.close()
    stderr = process.stderr.read()
    process.stderr.close()
    assert process.wait(30) != 0
    assert stderr == b""
