"""``tidegate tail``: its output, its exit status, and resuming after a disconnect."""

import asyncio
import contextlib
import json
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.cli.commands import end_of, nowhere, process, redirected, tidegate, wait_until
from tests.cli.conftest import Served
from tests.support.ports import free_port
from tests.support.servers import serve_app
from tidegate.config import GatewayConfig
from tidegate.server import ServerSettings, create_app

pytestmark = [pytest.mark.server, pytest.mark.timeout(180)]


def subscribers(served, session_id):
    def count(sessions):
        if session_id not in sessions:
            return 0
        return sessions.get(session_id).channel.statistics().subscribers

    return served.call(count)


def following(served, session_id):
    wait_until(lambda: subscribers(served, session_id) == 1)


@contextmanager
def meanwhile(function):
    """Run a function in a thread while the block runs a command."""
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(function)
        yield
        running.result()


def test_prints_history_with_id_time_type_and_data(cli, served, session_id):
    served.publish(session_id, ("note", {"a": 1}), ("text", "x\x1b[2J\ny"))
    done = cli("tail", f"session/{session_id}", "--from-start", "-n", "2", url=served.url)
    assert (done.returncode, done.stderr) == (0, "")
    first, second = done.stdout.splitlines()
    number, clock, kind, data = first.split(None, 3)
    assert (number, kind, data) == ("1", "note", '{"a":1}')
    assert clock.endswith("Z")
    assert second.endswith(' text "x\\u001b[2J\\ny"')


def test_json_is_the_envelope_in_one_line(cli, served, session_id):
    served.publish(session_id, ("note", "é\u2028"))
    done = cli("tail", f"session/{session_id}", "--from-start", "-n1", "--json", url=served.url)
    assert done.stdout.count("\n") == 1
    envelope = json.loads(done.stdout)
    assert (envelope["id"], envelope["v"], envelope["data"]) == (1, 1, "é\u2028")


@pytest.mark.slow
def test_unencodable_character_is_escaped(served, session_id):
    served.publish(session_id, ("note", "é€"))
    arguments = ["tail", f"session/{session_id}", "--from-start", "-n1"]
    done = tidegate(*arguments, url=served.url, PYTHONIOENCODING="ascii")
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.endswith(' note "\\u00e9\\u20ac"\n')


@pytest.mark.slow
def test_resume_with_or_without_epoch(cli, served, session_id):
    served.publish(session_id, ("n", 1), ("n", 2), ("n", 3))
    epoch = served.call(lambda sessions: sessions.get(session_id).channel.epoch)
    for cursor in ("2", f"{epoch}-2"):
        done = cli(
            "tail", f"session/{session_id}", "--last-event-id", cursor, "-n1", url=served.url
        )
        assert done.stdout.split()[0] == "3"
        assert done.stderr == ""


def test_old_epoch_is_reported_on_stderr(cli, served, session_id):
    served.publish(session_id, ("n", 1))
    done = cli(
        "tail",
        f"session/{session_id}",
        "--last-event-id",
        "0123456789abcdef-1",
        "-n1",
        url=served.url,
    )
    assert done.stdout.split()[0] == "1"
    assert 'state_resync_required {"reason":"epoch_reset"' in done.stderr


@pytest.mark.parametrize(
    "options",
    [
        ["--from-start", "--last-event-id", "1"],
        ["--last-event-id", "a b"],
        ["--last-event-id", ""],
        ["--last-event-id", "zz"],
    ],
)
def test_invalid_start_position_is_a_usage_error(cli, options):
    assert cli("tail", "session/a", *options, url=nowhere()).returncode == 2


def test_tails_live_events_until_session_closes(served, session_id):
    served.publish(session_id, ("old", 1))
    with process("tail", f"session/{session_id}", url=served.url) as run:
        following(served, session_id)
        served.publish(session_id, ("new", 2))
        assert run.stdout.readline().split()[2] == b"new"
        served.call(lambda sessions: sessions.delete(session_id))
        assert end_of(run) == (0, "")
        assert run.stdout.read().split()[2] == b"session_closed"


@pytest.mark.slow
def test_missing_session_fails_unless_create(cli, served, session_id):
    done = cli("tail", f"session/{session_id}", url=served.url)
    assert done.returncode == 1
    assert done.stderr.count("\n") == 1
    assert "session_not_found" in done.stderr

    def publish():
        following(served, session_id)
        served.publish(session_id, ("first", None))

    with meanwhile(publish):
        assert (
            cli("tail", f"session/{session_id}", "--create", "-n1", url=served.url).returncode == 0
        )


@contextmanager
def server_on(port):
    app = create_app(ServerSettings(dev=True, port=port, gateway=GatewayConfig(retry_ms=100)))
    with serve_app(app, listener=socket.create_server(("127.0.0.1", port))) as url:
        yield Served(url, app)


@pytest.mark.slow
def test_waits_for_session_after_server_restart(session_id):
    port = free_port()
    arguments = ["tail", f"session/{session_id}", "--from-start", "-n", "2", "--json"]
    with process(*arguments, url=f"http://127.0.0.1:{port}") as run:
        said = run.stderr.readline().decode()
        assert "no server at http://127.0.0.1:" in said
        # It is refused as long as the session was never there, so the first is there at once.
        with first_server(port, session_id):
            assert json.loads(run.stdout.readline())["data"] == "before"
        with server_on(port) as second:
            while "session is gone; waiting for it" not in said:
                said += (line := run.stderr.readline().decode())
                assert line, said
            second.publish(session_id, ("n", "after"))
            assert json.loads(run.stdout.readline())["data"] == "after"
            status, rest = end_of(run)
    assert status == 0
    assert "session is gone" not in rest
    assert '"reason":"epoch_reset"' in rest
    assert "ConnectError" not in said + rest
    assert all(line.startswith("     · ") for line in (said + rest).splitlines())


@contextmanager
def first_server(port, session_id):
    app = create_app(ServerSettings(dev=True, port=port, gateway=GatewayConfig(retry_ms=100)))
    ready = threading.Event()

    async def once_ready(scope, receive, send):
        # Nobody gets an answer before the session is there.
        if scope["type"] == "http":
            await asyncio.to_thread(ready.wait, 50)
        await app(scope, receive, send)

    with serve_app(once_ready, listener=socket.create_server(("127.0.0.1", port))) as url:
        served = Served(url, app)
        served.publish(session_id, ("n", "before"))
        ready.set()
        yield served


def tail_over_a_restart(cli, session_id, *options, then=lambda second: None):
    """Follow a session whose server is replaced by one that does not have it."""
    port = free_port()

    def restart():
        following(first, session_id)
        life.close()
        then(life.enter_context(server_on(port)))

    with contextlib.ExitStack() as life:
        first = life.enter_context(server_on(port))
        first.publish(session_id, ("n", "before"))
        with meanwhile(restart):
            return cli("tail", f"session/{session_id}", *options, url=first.url)


@pytest.mark.slow
def test_create_recreates_session_after_restart(cli, session_id):
    def publish(second):
        following(second, session_id)
        second.publish(session_id, ("n", "after"))

    done = tail_over_a_restart(cli, session_id, "--create", "-n1", then=publish)
    assert done.returncode == 0
    assert "session is gone; recreating it" in done.stderr


def test_wait_for_missing_session_times_out(cli, session_id):
    done = tail_over_a_restart(cli, session_id, "--patience", "0.1")
    assert done.returncode == 1
    assert done.stderr.count("session is gone; waiting for it") == 1
    assert "session_not_found" in done.stderr.splitlines()[-1]


@pytest.mark.slow
def test_reconnects_after_eviction_without_duplicates(cli, session_id, monkeypatch):
    def burst():
        following(served, session_id)
        served.publish(session_id, *[("n", number) for number in range(1, 1001)])

    # Treat the socket as always full, so that a burst evicts the client.
    monkeypatch.setattr("tidegate.channel.subscription.Subscriber.writable", False)
    arguments = ["tail", f"session/{session_id}", "--json", "--from-start", "-n", "1001"]
    with server_on(0) as served:
        served.publish(session_id, ("n", 0))
        with meanwhile(burst):
            done = cli(*arguments, url=served.url)
    assert done.returncode == 0
    assert [json.loads(line)["data"] for line in done.stdout.splitlines()] == list(range(1001))
    assert "client_evicted" in done.stderr
    assert "retrying in " in done.stderr


@pytest.mark.slow
def test_ctrl_c_exits_quietly_with_130(served, session_id):
    served.publish(session_id, ("n", 0))
    with process("tail", f"session/{session_id}", url=served.url) as run:
        following(served, session_id)
        run.send_signal(signal.SIGINT)
        assert end_of(run) == (130, "")


@pytest.mark.slow
def test_closed_stdout_exits_quietly_with_141(served, session_id):
    served.publish(session_id, ("n", 0))
    with process("tail", f"session/{session_id}", url=served.url) as run:
        following(served, session_id)
        run.stdout.close()
        assert end_of(run) == (141, "")


@pytest.mark.slow
def test_unwritable_stdout_error_is_one_line(served, session_id):
    served.publish(session_id, ("n", 0))
    arguments = ["tail", f"session/{session_id}", "--from-start", "-n1"]
    done = redirected(">/dev/full", *arguments, url=served.url)
    assert (done.returncode, done.stderr) == (
        1,
        "tidegate: stdout cannot be written: No space left on device\n",
    )
    done = redirected(">&-", *arguments, url=served.url)
    assert (done.returncode, done.stderr) == (0, "")


HOSTILE = "\x1b]0;pwned\x07\x1b[2J\u202e\x9b\nx"


async def hostile_app(scope, receive, send):
    """An app whose refusals and frames contain terminal escape sequences."""
    if scope["type"] != "http":
        return
    body = json.dumps({"error": HOSTILE, "code": HOSTILE}).encode()
    status, kind = 403, b"application/json"
    if scope["path"] == "/session/frames/events":
        data = json.dumps({"type": "note", "data": HOSTILE, "id": 1, "v": 1, "meta": {}})
        control = json.dumps({"type": "odd", "data": HOSTILE, "v": 1, "meta": {}})
        body = f"event: odd\ndata: {control}\n\nid: 1\nevent: note\ndata: {data}\n\n".encode()
        status, kind = 200, b"text/event-stream"
    headers = [(b"content-type", kind)]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})


@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        (["tail", "session/a"], 1),
        (["tail", "session/a", "--create"], 1),
        (["tail", "session/frames", "--from-start", "-n1"], 0),
        (["tail", "session/frames", "--from-start", "-n1", "--json"], 0),
        (["publish", "session/a", "t"], 1),
        (["publish", "session/a", "--stdin"], 1),
        (["pipe", "session/a", "--patience", "0", "--", "true"], 1),
    ],
)
def test_server_output_is_escaped(cli, arguments, status):
    with serve_app(hostile_app) as url:
        done = cli(*arguments, url=url, stdin=b"a\n")
    assert done.returncode == status
    assert "pwned" in done.stdout + done.stderr
    for line in (done.stdout + done.stderr).splitlines():
        assert line.isprintable()


@pytest.mark.slow
def test_colour_follows_the_environment(cli, served, session_id):
    served.publish(session_id, ("n", 0))
    arguments = ["tail", f"session/{session_id}", "--from-start", "-n1"]
    forced = cli(*arguments, url=served.url, FORCE_COLOR="1", TERM="xterm")
    assert "\x1b[2m" in forced.stdout
    plain = cli(*arguments, url=served.url, FORCE_COLOR="1", TERM="xterm", NO_COLOR="1")
    assert "\x1b" not in plain.stdout
    assert "\x1b" not in cli(*arguments, url=served.url).stdout


@pytest.mark.slow
def test_the_token_comes_from_the_environment_or_the_command_line(cli, session_id):
    app = create_app(ServerSettings(port=0, token="secret"))
    arguments = ["tail", f"session/{session_id}", "--from-start", "-n1"]
    with serve_app(app) as url:
        note = ["publish", f"session/{session_id}", "note"]
        assert cli(*note, url=url, TIDEGATE_TOKEN="secret").returncode == 0
        assert cli(*arguments, "--token", "secret", url=url).returncode == 0
        refused = cli(*arguments, "--token", "wrong", url=url)
        assert refused.returncode == 1
        assert (
            refused.stderr
            == "tidegate: the server rejected the token (401); check --token or TIDEGATE_TOKEN\n"
        )
        assert "pass --token or set TIDEGATE_TOKEN" in cli(*arguments, url=url).stderr
        refused = cli(*arguments, "--create", "--token", "wrong", url=url)
        assert (refused.returncode, refused.stderr.count("\n")) == (1, 1)
