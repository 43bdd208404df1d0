"""``tidegate pipe`` with real commands and a real server, including failures of both."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import threading
from functools import partial

import httpx
import pytest

from tests.cli.commands import end_of, eventually, gone, nowhere, process, redirected, wait_until
from tests.integration.support import serve_in_thread
from tests.support.ports import free_port
from tests.support.servers import serve_app, serve_process
from tidegate.cli.commands.pipe import PipeSettings, exit_data, exit_status, run_pipe
from tidegate.cli.names import SessionTarget
from tidegate.client import SessionPublisher, connect
from tidegate.server import ServerSettings, create_app

pytestmark = [pytest.mark.server, pytest.mark.timeout(180)]


@pytest.fixture(autouse=True)
def default_hangup():
    """The tests themselves may run under nohup."""
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGHUP, before)


def out(text, **more):
    return ("output", {"stream": "stdout", "line": text, **more})


def err(text):
    return ("output", {"stream": "stderr", "line": text})


def python(source):
    return [sys.executable, "-u", "-c", source]


def shell(script, *arguments):
    return ["/bin/sh", "-c", script, *arguments]


def lines_of(events, stream="stdout"):
    return [data["line"] for kind, data in events if kind == "output" and data["stream"] == stream]


@contextlib.asynccontextmanager
async def piping(url, session_id, command, **options):
    """Run a pipe in a task of this process until the block ends."""
    settings = PipeSettings(str(url), SessionTarget(session_id), command, **options)
    running = asyncio.create_task(run_pipe(settings))
    try:
        yield running
    finally:
        running.cancel()
        await asyncio.wait([running])


async def ended(running):
    async with asyncio.timeout(50):
        return await running


class Captured:
    """Detects a text on stdout, even if it was written in pieces."""

    def __init__(self, capfd, text):
        self.capfd = capfd
        self.text = text
        self.seen = ""

    def __call__(self):
        self.seen += self.capfd.readouterr().out
        return self.text in self.seen


@pytest.fixture
def fifo(tmp_path):
    """A command that prints what is written here, until it is closed."""
    path = tmp_path / "fifo"
    os.mkfifo(path)
    descriptor = os.open(path, os.O_RDWR)
    closed = []

    class Fifo:
        command = shell(
            'trap "echo bye; exit 5" TERM; while read line; do echo "$line"; done < "$0"', path
        )

        def write(self, text):
            os.write(descriptor, text.encode())

        def close(self):
            if not closed:
                closed.append(True)
                os.close(descriptor)

    fifo = Fifo()
    yield fifo
    fifo.close()


# -- what is published ------------------------------------------------------------------


async def test_a_progress_bar_is_published_while_it_runs(served, session_id, tmp_path):
    bar = "".join(f"\r{number}" for number in range(2000))
    source = f"""
import os, time
for number in range(2000):
    print(f"\\r{{number}}", end="")
while not os.path.exists({str(tmp_path / "finish")!r}):
    time.sleep(0.05)
"""
    async with piping(served.url, session_id, python(source), quiet=True) as running:
        await eventually(lambda: "".join(lines_of(served.pairs(session_id))) == bar)
        (tmp_path / "finish").touch()
        assert await ended(running) == 0
    events = served.pairs(session_id)
    assert events[-2:] == [out(""), ("exit", {"code": 0})]
    assert len(events) < 1000


def test_lines_of_both_streams_and_the_exit_status_last(served, session_id, cli):
    command = shell("echo one; echo two; echo oops >&2; exit 3")
    done = cli("pipe", f"session/{session_id}", "--", *command, url=served.url)
    assert (done.returncode, done.stdout, done.stderr) == (3, "one\ntwo\n", "oops\n")
    events = served.pairs(session_id)
    assert lines_of(events) == ["one", "two"]
    assert lines_of(events, "stderr") == ["oops"]
    assert events[-1] == ("exit", {"code": 3})
    assert len(events) == 4


@pytest.mark.slow
def test_lines_carry_their_number_and_run_id(served, session_id, cli):
    for _ in range(2):
        cli("pipe", f"session/{session_id}", "--", "printf", "a\nb\n", url=served.url)
    events = [event for event in served.events(session_id) if event.type == "output"]
    assert [event.meta["seq"] for event in events] == [1, 2, 1, 2]
    runs = [event.originator_client_id for event in events]
    assert runs[0] == runs[1] != runs[2] == runs[3]


def test_options_after_dashes_go_to_command(served, session_id, cli):
    command = shell('printf "%s\\n" "$@"', "sh", "--quiet", "--", "-n", "--url=x")
    done = cli("pipe", f"session/{session_id}", "--", *command, url=served.url)
    assert done.returncode == 0
    assert lines_of(served.pairs(session_id)) == ["--quiet", "--", "-n", "--url=x"]


def test_any_text_is_published(served, session_id, cli):
    source = (
        "import os\n"
        "os.write(1, b'crlf\\r\\n\\n\\xff\\xfe\\n' + '€'.encode()[:1])\n"
        "os.write(1, '€'.encode()[1:] + b'\\n' + b'x' * 65536 + b'y\\n' + b'no end')\n"
    )
    done = cli("pipe", f"session/{session_id}", "-q", "--", *python(source), url=served.url)
    assert done.returncode == 0
    assert served.pairs(session_id) == [
        out("crlf"),
        out(""),
        out("\ufffd\ufffd"),
        out("€"),
        out("x" * 65536, partial=True),
        out("y"),
        out("no end"),
        ("exit", {"code": 0}),
    ]


def test_exit_event_names_the_signal(served, session_id, cli):
    done = cli("pipe", f"session/{session_id}", "--", *shell("kill -KILL $$"), url=served.url)
    assert done.returncode == 128 + 9
    assert served.pairs(session_id) == [("exit", {"signal": "SIGKILL"})]


@pytest.mark.parametrize(
    ("command", "status", "words"),
    [("no-such-command", 127, "command not found"), ("/etc/passwd", 126, "cannot be executed")],
)
def test_start_failure_is_reported(served, session_id, cli, command, status, words):
    done = cli("pipe", f"session/{session_id}", "--", command, url=served.url)
    assert (done.returncode, done.stdout) == (status, "")
    assert words in done.stderr
    assert done.stderr.count("\n") == 1
    [(kind, data)] = served.pairs(session_id)
    assert (kind, data["code"]) == ("exit", status)
    assert words in data["error"]


def test_command_inherits_stdin(served, session_id, cli):
    done = cli("pipe", f"session/{session_id}", "-q", "--", "cat", stdin=b"a\nb\n", url=served.url)
    assert done.returncode == 0
    assert lines_of(served.pairs(session_id)) == ["a", "b"]


def test_missing_stdin_becomes_empty(served, session_id, monkeypatch):
    monkeypatch.setattr(sys, "stdin", None)
    settings = PipeSettings(served.url, SessionTarget(session_id), ["cat"])
    assert asyncio.run(run_pipe(settings)) == 0


def test_large_output_is_complete_and_ordered(served, session_id, cli):
    count = 7000  # less than the ring keeps
    source = f"for n in range({count}): print(n)"
    done = cli("pipe", f"session/{session_id}", "--", *python(source), url=served.url)
    assert done.returncode == 0
    numbers = [str(number) for number in range(count)]
    assert done.stdout.split() == numbers
    assert lines_of(served.pairs(session_id)) == numbers


async def test_lines_are_published_while_running(served, session_id, fifo, capfd):
    async with piping(served.url, session_id, fifo.command) as running:
        for number in (1, 2):
            fifo.write(f"{number}\n")
            await eventually(lambda n=number: len(served.pairs(session_id)) == n)
        await eventually(Captured(capfd, "1\n2\n"))
        assert not running.done()
        os.kill(os.getpid(), signal.SIGTERM)
        assert await ended(running) == 5


# -- signals ----------------------------------------------------------------------------


def catching(number):
    """A shell and its child in one process group. Only the child handles the signal.

    The signal can come while `print` still flushes, and a handler that prints would then fail.
    """
    source = (
        "import os, signal, sys, time\n"
        "caught = []\n"
        f"signal.signal({int(number)}, lambda *_: caught.append(True))\n"
        "print('ready', flush=True)\n"
        "while not caught: time.sleep(0.01)\n"
        "print('bye from', os.getppid() != 1, flush=True)\n"
        "sys.exit(5)\n"
    )
    return shell(f'trap "" {int(number)}; "$0" -c "$1"; exit $?', sys.executable, source)


CAUGHT = [out("ready"), out("bye from True"), ("exit", {"code": 5})]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT])
async def test_signal_is_forwarded_to_process_group(served, session_id, number):
    async with piping(served.url, session_id, catching(number)) as running:
        await eventually(lambda: served.pairs(session_id) == [out("ready")])
        os.kill(os.getpid(), number)
        assert await ended(running) == 5
    assert served.pairs(session_id) == CAUGHT


def test_the_pipe_and_its_command_survive_a_hangup_under_nohup(served, session_id):
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # as nohup does
    command = shell("kill -HUP $PPID $$; echo alive")
    with process("pipe", f"session/{session_id}", "--", *command, url=served.url) as pipe:
        assert end_of(pipe) == (0, "")
    assert served.pairs(session_id) == [out("alive"), ("exit", {"code": 0})]


@pytest.mark.slow
def test_a_process_that_gets_a_signal_still_publishes_the_rest(served, session_id):
    command = catching(signal.SIGTERM)
    with process("pipe", f"session/{session_id}", "--", *command, url=served.url) as pipe:
        wait_until(lambda: served.pairs(session_id) == [out("ready")])
        pipe.send_signal(signal.SIGTERM)
        assert end_of(pipe) == (5, "")
    assert served.pairs(session_id) == CAUGHT


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
async def test_signal_during_startup_is_forwarded(served, session_id, number, monkeypatch):
    class Starting(subprocess.Popen):
        def __init__(self, *arguments, **options):
            signal.raise_signal(number)
            super().__init__(*arguments, **options)

    monkeypatch.setattr(subprocess, "Popen", Starting)
    async with piping(served.url, session_id, ["sleep", "1000"]) as running:
        assert await ended(running) == 128 + number
    assert served.pairs(session_id) == [("exit", {"signal": number.name})]


TALKER = (
    "import os, subprocess, sys\n"
    "talk = 'import time\\nwhile True: print(\"y\", flush=True); time.sleep(0.1)'\n"
    "talker = subprocess.Popen([sys.executable, '-c', talk], start_new_session=True)\n"
    "print('bye', flush=True)\n"
)
"""Leaves a process behind that no signal to the group reaches, and that is never silent."""


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
async def test_signal_ends_the_wait_for_orphan_output(served, session_id, number, monkeypatch):
    monkeypatch.setattr("tidegate.cli.commands.pipe._GRACE_SECONDS", 1000.0)
    async with piping(served.url, session_id, python(TALKER)) as running:
        await eventually(lambda: lines_of(served.pairs(session_id))[-2:] == ["y", "y"])
        assert not running.done()
        os.kill(os.getpid(), number)
        assert await ended(running) == 0
    events = served.pairs(session_id)
    assert out("bye") in events
    assert events[-1] == ("exit", {"code": 0})


@pytest.mark.slow
async def test_orphan_output_is_published_during_grace_period(served, session_id):
    async with piping(served.url, session_id, python(TALKER)) as running:
        assert await ended(running) == 0
    events = served.pairs(session_id)
    assert out("y") in events
    assert events[-1] == ("exit", {"code": 0})


# -- a difficult reader of the echo --------------------------------------------------------


@pytest.mark.slow
def test_closed_stdout_does_not_stop_publishing(served, session_id):
    source = "for n in range(5000): print(n)"
    arguments = ["pipe", f"session/{session_id}", "--", *python(source)]
    with process(*arguments, url=served.url) as pipe:
        pipe.stdout.close()
        assert end_of(pipe) == (0, "")
    assert len(served.pairs(session_id)) == 5001


@pytest.mark.slow
def test_signal_ends_the_wait_for_blocked_echo(served, session_id):
    # More than the pipe of our output takes, and less than our own queue.
    source = "print('x' * 100_000)"
    arguments = ["pipe", f"session/{session_id}", "--", *python(source)]
    with process(*arguments, url=served.url) as pipe:
        wait_until(lambda: ("exit", {"code": 0}) in served.pairs(session_id))
        assert pipe.poll() is None
        pipe.send_signal(signal.SIGTERM)
        assert pipe.wait(50) == 0


# -- a difficult server --------------------------------------------------------------------


async def test_a_restart_of_the_server_loses_nothing(session_id, fifo, capfd):
    port = free_port()
    async with contextlib.AsyncExitStack() as stack:
        with serve_in_thread(port) as url:
            running = await stack.enter_async_context(piping(url, session_id, fifo.command))
            fifo.write("before\n")
            await eventually(Captured(capfd, "before\n"))
        fifo.write("meanwhile\n")
        await eventually(Captured(capfd, "meanwhile\n"))
        server = await asyncio.to_thread(stack.enter_context, serve_in_thread(port))
        async with SessionPublisher(server) as publisher:
            await publisher.create(session_id)
        async with connect(f"{server}/session/{session_id}", last_event_id=0) as stream:
            fifo.write("after\n")
            lines = []
            async for event in stream:
                lines += [event.data["line"]] if event.type == "output" else []
                if "after" in lines:
                    break
        os.kill(os.getpid(), signal.SIGTERM)
        assert await ended(running) == 5
    # Whether "before" comes again depends on the answer that the end of the server may have cut.
    assert [line for line in lines if line != "before"] == ["meanwhile", "after"]


def test_unreachable_server_prevents_the_command(session_id, cli, tmp_path):
    marker = tmp_path / "ran"
    done = cli(
        "pipe", f"session/{session_id}", "--patience", "0.1", "--", "touch", marker, url=nowhere()
    )
    assert done.returncode == 1
    assert done.stderr.endswith("; the command was not run\n")
    assert ["retrying in " in line for line in done.stderr.splitlines()] == [True, False]
    assert not marker.exists()


def test_dashes_before_command_are_optional(session_id, served, cli):
    command = ["printf", "%s\\n", "-q", "--url=x"]
    done = cli("pipe", "-q", f"session/{session_id}", "--url", served.url, *command)
    assert (done.returncode, done.stdout) == (0, "")
    assert lines_of(served.pairs(session_id)) == ["-q", "--url=x"]


@pytest.mark.slow
def test_rejected_token_prevents_the_command(session_id, cli, tmp_path):
    marker = tmp_path / "ran"
    with serve_app(create_app(ServerSettings(port=0, token="secret"))) as url:
        done = cli("pipe", f"session/{session_id}", "--", "touch", marker, url=url)
        assert done.returncode == 1
        assert "401" in done.stderr
        assert not marker.exists()
        arguments = ["pipe", f"session/{session_id}", "--", "touch", marker]
        assert cli(*arguments, url=url, TIDEGATE_TOKEN="secret").returncode == 0
        assert marker.exists()


class Stubborn:
    """An app that creates sessions, and gives scripted responses to publishes."""

    def __init__(self):
        self.status = 503
        self.held = False
        self.open = threading.Event()
        self.open.set()
        self.bodies = 0
        self.asked = threading.Event()

    async def __call__(self, scope, receive, send):
        if scope["type"] != "http":
            return
        status, body = 201, b'{"sessionId":"x","epoch":"e","lastEventId":0}'
        if scope["path"].endswith("/events"):
            self.asked.set()
            while (await receive())["more_body"]:
                pass
            await eventually(self.open.is_set)
            self.bodies += 1
            status = self.status
            body = b'{"lastEventId":1}' if status == 202 else b'{"error":"not now","code":"away"}'
        await send({"type": "http.response.start", "status": status, "headers": []})
        await send({"type": "http.response.body", "body": body})


@pytest.mark.slow
def test_command_continues_after_timeout_with_losses_counted(session_id, cli):
    with serve_app(Stubborn()) as url:
        source = "for n in range(20000): print('x' * 100)"
        arguments = ["pipe", f"session/{session_id}", "-q", "--patience", "0.3", "--"]
        done = cli(*arguments, *python(source), url=url)
    assert done.returncode == 1
    waits, first, second, third = done.stderr.splitlines()
    assert "retrying in " in waits
    assert first.startswith("tidegate: the output is no longer published: ")
    assert "503" in first
    assert second == "tidegate: 20000 lines of the output could not be published"
    assert third == "tidegate: the command's exit status could not be published"


def test_command_exit_status_takes_precedence(session_id, cli):
    with serve_app(Stubborn()) as url:
        arguments = ["pipe", f"session/{session_id}", "-q", "--patience", "0", "--"]
        done = cli(*arguments, *shell("echo one; exit 7"), url=url)
    assert done.returncode == 7
    assert "tidegate: 1 line of the output could not be published" in done.stderr


def test_command_continues_after_a_rejection(session_id, cli):
    app = Stubborn()
    app.status = 403
    with serve_app(app) as url:
        done = cli("pipe", f"session/{session_id}", "--", *shell("echo one; echo two"), url=url)
    assert (done.returncode, done.stdout) == (1, "one\ntwo\n")
    assert "the server refused the publish with 403 (away): not now" in done.stderr
    assert app.bodies == 1


@pytest.mark.slow
async def test_stalled_server_blocks_the_command(session_id, tmp_path):
    app = Stubborn()
    app.status = 202
    app.open.clear()
    progress = tmp_path / "progress"
    megabytes = 8
    source = (
        "import sys\n"
        f"with open({str(progress)!r}, 'w') as progress:\n"
        f"    for n in range({megabytes * 1024}):\n"
        "        sys.stdout.write('x' * 1023 + '\\n')\n"
        "        print(n, file=progress, flush=True)\n"
    )

    def written():
        return progress.read_text().count("\n") if progress.exists() else 0

    with serve_app(app) as url:
        async with piping(url, session_id, python(source)) as running:
            # Our queue takes about 1 MiB, the pipe some more; the rest has to wait in the command.
            await eventually(lambda: written() > 512)
            with pytest.raises(AssertionError, match="not within"):
                await eventually(lambda: written() > 3 * 1024, seconds=0.5)
            app.open.set()
            assert await ended(running) == 0
    assert written() == megabytes * 1024


async def test_signal_after_exit_abandons_retries(session_id, capfd):
    app = Stubborn()
    with serve_app(app) as url:
        async with piping(url, session_id, ["echo", "a"], retry_timeout=1000.0) as running:
            await eventually(lambda: app.bodies > 2)
            os.kill(os.getpid(), signal.SIGINT)
            assert await ended(running) == 1
    assert "1 line of the output could not be published" in capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
async def test_one_signal_stops_the_pipe_during_an_outage(session_id, number):
    app = Stubborn()
    with serve_app(app) as url:
        command = shell("echo a; exec sleep 1000")
        async with piping(url, session_id, command, retry_timeout=1000.0) as running:
            await eventually(lambda: app.bodies > 0)
            os.kill(os.getpid(), number)
            assert await ended(running) == 128 + number


async def test_signal_abandons_report_of_missing_command(session_id):
    app = Stubborn()
    with serve_app(app) as url:
        async with piping(url, session_id, ["no-such-command"], retry_timeout=1000.0) as running:
            await eventually(lambda: app.bodies > 0)
            os.kill(os.getpid(), signal.SIGINT)
            assert await ended(running) == 127


@pytest.mark.slow
def test_echo_failure_is_reported_and_publishing_continues(served, session_id):
    arguments = ["pipe", f"session/{session_id}", "--", "echo", "a"]
    done = redirected(">/dev/full", *arguments, url=served.url)
    assert (done.returncode, done.stderr) == (
        1,
        "tidegate: the output could not be echoed: No space left on device\n",
    )
    assert served.pairs(session_id) == [out("a"), ("exit", {"code": 0})]


@pytest.mark.slow
def test_closed_descriptors_are_not_mistaken_for_others(served, session_id):
    source = "import sys; print('a'); print('b', file=sys.stderr); print(sys.stdin.read(), end='')"
    arguments = ["pipe", f"session/{session_id}", "--", *python(source)]
    done = redirected("<&- >&- 2>&-", *arguments, url=served.url)
    assert done.returncode == 0
    events = served.pairs(session_id)
    assert sorted(map(str, events[:-1])) == sorted(map(str, [out("a"), err("b")]))
    assert events[-1] == ("exit", {"code": 0})


async def test_cancelling_ends_the_commands_group(served, session_id):
    async with piping(served.url, session_id, shell("sleep 1000 & echo $!; wait")) as running:
        await eventually(lambda: served.pairs(session_id))
        pid = int(served.pairs(session_id)[0][1]["line"])
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running
    await eventually(lambda: gone(pid))


# -- channels ------------------------------------------------------------------------------


def test_channel_events_carry_the_run_id(served, channel, cli):
    done = cli("pipe", channel, "--", *shell("echo one; echo oops >&2; exit 3"), url=served.url)
    assert (done.returncode, done.stdout, done.stderr) == (3, "one\n", "oops\n")
    history = served.history(channel)
    events = [(kind, payload["data"]) for kind, payload in history]
    assert sorted(map(str, events[:2])) == sorted(map(str, [out("one"), err("oops")]))
    assert events[2:] == [("exit", {"code": 3})]
    [run] = {payload["_meta"]["run"] for _, payload in history}
    assert run.startswith("pipe-")
    assert [payload["_meta"].get("seq") for _, payload in history] == [1, 2, None]


def test_denied_channel_prevents_the_command(cli, tmp_path):
    marker = tmp_path / "ran"
    with serve_app(create_app(ServerSettings(token="secret", port=0))) as url:
        done = cli("pipe", "room:1", "--", "touch", marker, url=url)
    assert done.returncode == 1
    assert "--token" in done.stderr
    assert done.stderr.endswith("; the command was not run\n")
    assert not marker.exists()


@pytest.mark.parametrize(
    "number", [signal.SIGKILL, pytest.param(signal.SIGTERM, marks=pytest.mark.long)]
)
@pytest.mark.long
def test_durable_server_restart_keeps_each_line_once(tmp_path, number):
    port = free_port()
    serve = partial(serve_process, "--dev", "--data", tmp_path / "data", port=port)
    url = f"http://127.0.0.1:{port}"
    # The lines come in many requests, whatever the server does meanwhile.
    source = "import time\nfor n in range(900): print(n); time.sleep(0.002)"
    history = []

    def published():
        answer = httpx.get(
            f"{url}/v1/channels/build/history", params={"limit": 1000}, trust_env=False
        ).json()
        history[:] = [(event["type"], event["data"]) for event in answer["events"]]
        return len(history)

    with contextlib.ExitStack() as stack:
        run = None
        for least in (100, 300, 500):
            with serve() as server:
                run = run or stack.enter_context(
                    process("pipe", "build", "-q", "--", *python(source), url=url)
                )
                wait_until(lambda n=least: published() >= n)
                server.process.send_signal(number)
                server.process.wait(20)
        with serve():
            status, stderr = end_of(run)
            assert status == 0
            assert all("retrying in " in line for line in stderr.splitlines())
            published()
    assert lines_of(history) == [str(line) for line in range(900)]
    assert history[-1] == ("exit", {"code": 0})
    assert len(history) == 901


@pytest.mark.slow
def test_loss_is_reported_to_channel_once(tmp_path, fifo, capfd):
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    serve = partial(serve_in_thread, port, data=str(tmp_path))
    with contextlib.ExitStack() as stack:
        with serve():
            arguments = ["pipe", "build", "--patience", "0.2", "--", *map(str, fifo.command)]
            run = stack.enter_context(process(*arguments, url=url))
            fifo.write("before\n")
            assert run.stdout.readline() == b"before\n"
            wait_until(lambda: lines_of(channel_pairs(url)) == ["before"])
        fifo.write("lost\n")
        assert b"retrying in " in run.stderr.readline()
        assert b"no longer published" in run.stderr.readline()
        with serve():
            wait_until(lambda: ("output_lost", {"lines": 1}) in channel_pairs(url))
            written = 1

            def arrives():
                nonlocal written
                # Until the command has heard that this was published, lines are lost still.
                fifo.write("after\n")
                written += 1
                return "after" in lines_of(channel_pairs(url))

            wait_until(arrives)
            wait_until(lambda: lost(url) + lines_of(channel_pairs(url)).count("after") == written)
            run.send_signal(signal.SIGTERM)
            status, stderr = end_of(run)
            events = channel_pairs(url)
            missing = lost(url)
    assert status == 5
    assert f"{missing} line" in stderr
    assert events[:2] == [out("before"), ("output_lost", {"lines": 1})]
    assert events[-2:] == [out("bye"), ("exit", {"code": 5})]


def lost(url):
    return sum(data["lines"] for kind, data in channel_pairs(url) if kind == "output_lost")


def channel_pairs(url):
    answer = httpx.get(f"{url}/v1/channels/build/history", trust_env=False).json()
    return [(event["type"], event["data"]) for event in answer["events"]]


# -- statuses ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("code", "data", "status"),
    [
        (0, {"code": 0}, 0),
        (255, {"code": 255}, 255),
        (-15, {"signal": "SIGTERM"}, 143),
        (-40, {"signal": "SIG40"}, 168),
    ],
)
def test_exit_code_maps_to_event_and_status(code, data, status):
    assert exit_data(code) == data
    assert exit_status(code) == status
