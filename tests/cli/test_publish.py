"""``tidegate publish`` reports exactly which events were published, also after a failure."""

import asyncio
import json
import signal
import threading
from functools import partial

import httpx
import pytest

from tests.cli.commands import SECONDS, end_of, nowhere, process, redirected, wait_until
from tests.integration.support import serve_in_thread
from tests.support.ports import free_port
from tests.support.servers import serve_app, serve_process
from tidegate.cli.commands.publish import publish_input
from tidegate.cli.publishing.publisher import SessionTargetPublisher
from tidegate.cli.publishing.records import RecordReader

pytestmark = [pytest.mark.server, pytest.mark.timeout(180)]


@pytest.mark.slow
def test_publishing_one_event_prints_its_id(cli, served, session_id):
    done = cli("publish", f"session/{session_id}", "note", '{"a":[1,null]}', url=served.url)
    assert (done.returncode, done.stdout, done.stderr) == (0, "1\n", "")
    done = cli("publish", f"session/{session_id}", "bare", "--json", url=served.url)
    assert json.loads(done.stdout) == {"lastEventId": 2}
    assert served.pairs(session_id) == [("note", {"a": [1, None]}), ("bare", None)]


@pytest.mark.slow
def test_non_json_data_requires_text_flag(cli, served, session_id):
    done = cli("publish", f"session/{session_id}", "note", "hello", url=served.url)
    assert done.returncode == 2
    assert "DATA is not JSON" in done.stderr
    done = cli("publish", f"session/{session_id}", "note", "--text", "hello", url=served.url)
    assert done.returncode == 0
    done = cli("publish", f"session/{session_id}", "note", "--text", "--", "-5", url=served.url)
    assert served.pairs(session_id) == [("note", "hello"), ("note", "-5")]


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["t", "--text", "\udcff"], "is not UTF-8"),
        (["t", "\udcff"], "is not UTF-8"),
        (["\udcff"], "is not UTF-8"),
        (["--stdin", "--encoding", "hex"], "'hex' is not a text encoding"),
        (["t", "NaN"], "NaN is not JSON"),
        (["t", "[-Infinity]"], "-Infinity is not JSON"),
        (["t", "1e400"], "a number is out of range"),
        (["t", '{"a":-1e999}'], "a number is out of range"),
        (["t", "9" * 5000], "a number has too many digits"),
        (["t", "[" * 100_000], "too deep"),
        (["t", "[" * 100_000 + "]" * 100_000], "too deep"),
    ],
)
def test_unsendable_argument_is_a_usage_error(cli, arguments, words):
    done = cli("publish", "session/a", *arguments, url=nowhere())
    assert (done.returncode, done.stdout) == (2, "")
    assert words in done.stderr
    assert done.stderr.count("\n") == 1


@pytest.mark.parametrize("option", ["--stdin", "--ndjson"])
def test_closed_stdin_error_is_one_line(cli, option):
    done = cli("publish", "session/a", option, stdin=None, url=nowhere())
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.startswith("tidegate: standard input is closed")
    assert done.stderr.count("\n") == 1


@pytest.mark.slow
def test_unreadable_stdin_error_is_one_line(served, session_id):
    arguments = ["publish", f"session/{session_id}", "--stdin"]
    done = redirected("0>/dev/null", *arguments, url=served.url)
    assert done.returncode == 1
    assert done.stderr == (
        "tidegate: standard input cannot be read: Bad file descriptor; nothing was published\n"
    )


@pytest.mark.slow
def test_unwritable_stdout_error_is_one_line(served, session_id):
    arguments = ["publish", f"session/{session_id}", "t"]
    done = redirected(">/dev/full", *arguments, url=served.url)
    assert (done.returncode, done.stderr) == (
        1,
        "tidegate: stdout cannot be written: No space left on device\n",
    )
    assert served.pairs(session_id) == [("t", None)]


@pytest.mark.slow
def test_a_closed_stdout_or_a_full_stderr_changes_nothing(served, session_id):
    arguments = ["publish", f"session/{session_id}"]
    done = redirected(">&-", *arguments, "t", url=served.url)
    assert (done.returncode, done.stderr) == (0, "")
    # It has something to say there: that the line was plain.
    done = redirected("2>/dev/full", *arguments, "--stdin", url=served.url, stdin=b"a\n")
    assert (done.returncode, done.stdout) == (0, "2\n")


def test_rejected_type_shows_the_server_message(cli, served, session_id):
    done = cli("publish", f"session/{session_id}", "open", url=served.url)
    assert done.returncode == 1
    assert "choose another type" in done.stderr
    assert done.stdout == ""


@pytest.mark.slow
def test_session_is_created_unless_no_create(cli, served, session_id):
    done = cli("publish", f"session/{session_id}", "a", "--no-create", url=served.url)
    assert done.returncode == 1
    assert "session_not_found" in done.stderr
    assert cli("publish", f"session/{session_id}", "a", url=served.url).returncode == 0


def test_unreachable_server_error_is_one_line(cli):
    done = cli("publish", "session/a", "x", "--patience", "0.1", url=nowhere())
    assert done.returncode == 1
    # Before it there may be another one, that it waits.
    assert done.stderr.splitlines()[-1].startswith("tidegate: no server at http://127.0.0.1:")


@pytest.mark.slow
def test_zero_patience_tries_once(cli, served, session_id):
    arguments = ["publish", f"session/{session_id}", "x", "--patience", "0"]
    assert cli(*arguments, url=served.url).stdout == "1\n"
    done = cli(*arguments, url=nowhere())
    assert done.returncode == 1
    assert done.stderr.startswith("tidegate: no server at http://127.0.0.1:")


@pytest.mark.parametrize(
    "arguments", [["session/a"], ["session/a", "x", "--stdin"], ["session/a", "x", "--ndjson"]]
)
def test_type_and_stdin_are_mutually_exclusive(cli, arguments):
    assert cli("publish", *arguments).returncode == 2


def test_lines_and_events_of_standard_input(cli, served, session_id):
    lines = b'plain\n{"type":"note","data":1}\n{"no":"type"}\nlast without an end'
    done = cli("publish", f"session/{session_id}", "--stdin", stdin=lines, url=served.url)
    assert (done.returncode, done.stdout) == (0, "4\n")
    assert done.stderr == "4 published, 3 of them plain lines, as type 'message'\n"
    assert served.pairs(session_id) == [
        ("message", "plain"),
        ("note", 1),
        ("message", '{"no":"type"}'),
        ("message", "last without an end"),
    ]


class OneAnswer:
    """An app that responds to the first request, and never to the next."""

    def __init__(self):
        self.bodies = 0

    async def __call__(self, scope, receive, send):
        if scope["type"] == "http":
            while (await receive()).get("more_body"):
                pass
            self.bodies += 1
            if self.bodies == 1:
                await send({"type": "http.response.start", "status": 202, "headers": []})
                await send({"type": "http.response.body", "body": b'{"lastEventId":7}'})
            else:
                await receive()


@pytest.mark.slow
def test_ctrl_c_reports_confirmed_and_uncertain_lines():
    app = OneAnswer()
    with serve_app(app) as url, process("publish", "session/a", "--stdin", url=url) as run:
        for number, lines in enumerate((b"a\nb\n", b"c\n"), 1):
            run.stdin.write(lines)
            run.stdin.flush()
            wait_until(lambda n=number: app.bodies == n)
        run.send_signal(signal.SIGINT)
        told = "2 events were published, up to id 7, and line 3 may have been"
        assert end_of(run) == (130, f"tidegate: interrupted; {told}\n")
        assert run.stdout.read() == b""


class Lines:
    """Standard input that yields one chunk and stays open."""

    def __init__(self, chunk):
        self.chunk = chunk
        self.read_again = asyncio.Event()

    async def read(self):
        if not self.chunk:
            self.read_again.set()
            await asyncio.Event().wait()
        chunk, self.chunk = self.chunk, b""
        return chunk


@pytest.mark.parametrize(
    ("chunk", "told"),
    [(b"a\nb\nc", "2 events were published, up to id 2"), (b"", "nothing was published")],
)
async def test_interrupted_read_reports_confirmed_lines(served, session_id, capsys, chunk, told):
    source = Lines(chunk)
    publishing = asyncio.create_task(
        publish_input(SessionTargetPublisher(served.url, session_id), source, RecordReader())
    )
    await source.read_again.wait()
    publishing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await publishing
    assert capsys.readouterr().err == f"tidegate: interrupted; {told}\n"


def test_empty_input_publishes_nothing(cli, served, session_id):
    done = cli("publish", f"session/{session_id}", "--stdin", url=served.url)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
    assert served.pairs(session_id) == []


@pytest.fixture(params=["session", "channel"])
def target(request, served, session_id, channel):
    """A target's name, and a function that returns the type and data of its events."""
    if request.param == "session":
        return f"session/{session_id}", partial(served.pairs, session_id)
    return channel, partial(served.channel_pairs, channel)


@pytest.mark.slow
def test_more_than_one_batch_keeps_its_order(cli, served, target):
    name, read = target
    count = 3000 if "session/" in name else 900  # less than a channel's history keeps
    lines = b"".join(b'{"type":"n","data":%d}\n' % number for number in range(count))
    done = cli("publish", name, "--ndjson", stdin=lines, url=served.url)
    assert done.returncode == 0
    assert done.stdout == "3000\n" or "session/" not in name
    assert [data for _, data in read()] == list(range(count))


@pytest.mark.slow
def test_large_lines_are_split_across_requests(cli, served, target):
    name, read = target
    lines = b"".join(b"x" * 300_000 + b"%d\n" % number for number in range(8))
    done = cli("publish", name, "--stdin", stdin=lines, url=served.url)
    assert done.returncode == 0
    assert [data[-1] for _, data in read()] == list("01234567")


def test_a_malformed_line_is_named_and_nothing_is_lost_silently(cli, served, session_id):
    lines = b'{"type":"a"}\n\n{"type":"b"}\nnope\n{"type":"c"}\n'
    done = cli("publish", f"session/{session_id}", "--ndjson", stdin=lines, url=served.url)
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.startswith("tidegate: line 4 is not JSON: ")
    assert done.stderr.endswith(
        "; before it 2 events were published, up to id 2; nothing after it\n"
    )
    assert served.pairs(session_id) == [("a", None), ("b", None)]


@pytest.mark.slow
def test_unsendable_line_fails_or_becomes_text(cli, served, session_id):
    line = b'{"type":"x","data":1e400}'
    lines = b'{"type":"a"}\n{"type":"b"}\n' + line + b'\n{"type":"c"}\n'
    arguments = ["publish", f"session/{session_id}"]
    done = cli(*arguments, "--ndjson", stdin=lines, url=served.url)
    assert (done.returncode, done.stdout) == (2, "")
    assert "line 3 is not JSON: a number is out of range" in done.stderr
    assert done.stderr.endswith("2 events were published, up to id 2; nothing after it\n")
    done = cli(*arguments, "--stdin", stdin=lines, url=served.url)
    assert (done.returncode, done.stdout) == (0, "6\n")
    assert served.pairs(session_id)[4] == ("message", line.decode())


def test_rejected_line_is_located_in_its_batch(cli, served, target):
    name, read = target
    lines = b'{"type":"a"}\nplain\n{"type":"open"}\n{"type":"c"}\n'
    done = cli("publish", name, "--stdin", stdin=lines, url=served.url)
    assert done.returncode == 1
    assert done.stderr.startswith("tidegate: line 3: the server refused the publish with 400")
    last = "2" if "session/" in name else served.call_gateway(lambda g: g.channel(name)).position
    assert done.stderr.endswith(
        f"; before it 2 events were published, up to id {last}; nothing after it\n"
    )
    assert read() == [("a", None), ("message", "plain")]


def test_invalid_first_line_publishes_nothing(cli, served, session_id):
    done = cli("publish", f"session/{session_id}", "--ndjson", stdin=b"7\n", url=served.url)
    assert done.returncode == 2
    assert done.stderr == "tidegate: line 1 is not a JSON object; nothing was published\n"


def test_request_level_rejection_names_no_line(cli, served, session_id):
    arguments = ["publish", f"session/{session_id}", "--stdin", "--no-create"]
    done = cli(*arguments, stdin=b"a\nb\n", url=served.url)
    assert done.returncode == 1
    assert done.stderr.startswith("tidegate: the server refused the publish with 404")
    assert done.stderr.endswith("; nothing was published\n")


@pytest.mark.slow
def test_outage_reports_the_uncertain_lines(cli):
    arguments = ["publish", "session/a", "--stdin", "--patience", "0"]
    done = cli(*arguments, stdin=b"a\nb\n", url=nowhere())
    assert done.returncode == 1
    assert done.stderr.startswith("tidegate: lines 1 to 2: ")
    assert done.stderr.endswith("; lines 1 to 2 may have been published\n")
    done = cli(*arguments, stdin=b"a", url=nowhere())
    assert done.stderr.startswith("tidegate: line 1: ")


# -- channels ------------------------------------------------------------------------------


@pytest.mark.slow
def test_publishing_to_a_channel_prints_the_position(cli, served, channel):
    done = cli("publish", channel, "note", '{"a":[1,null]}', url=served.url)
    assert (done.returncode, done.stderr) == (0, "")
    head = served.call_gateway(lambda gateway: gateway.channel(channel))
    assert done.stdout == f"{head.position}\n"
    done = cli("publish", channel, "bare", "--json", "--tags=k:v:w", url=served.url)
    receipt = json.loads(done.stdout)
    assert (receipt["channel"], receipt["duplicate"]) == (channel, False)
    assert "suppressed" not in receipt
    assert receipt["id"] == served.call_gateway(lambda gateway: gateway.channel(channel)).position
    assert receipt["epoch"] == head.epoch
    assert served.channel_pairs(channel) == [("note", {"a": [1, None]}), ("bare", None)]
    assert served.history(channel)[1][1]["tags"] == {"k": "v:w"}


@pytest.mark.slow
def test_stale_version_and_duplicate_key_publish_nothing(cli, served, channel):
    arguments = ["publish", channel, "n", "--version", "2", "--idempotency-key", "k"]
    first = cli(*arguments, url=served.url)
    assert first.stderr == ""
    again = cli(*arguments, url=served.url)
    assert (again.returncode, again.stdout) == (0, first.stdout)
    assert again.stderr == "not published again: the idempotency key was already used\n"
    arguments = ["publish", channel, "n", "--version", "2"]
    for done in (cli(*arguments, url=served.url), cli(*arguments, "--json", url=served.url)):
        assert done.returncode == 3
        assert done.stderr == "not published: version 2 is not above the channel's\n"
    assert json.loads(done.stdout)["suppressed"] is True
    assert len(served.history(channel)) == 1


def test_lines_for_a_channel_may_have_tags_versions_and_keys(cli, served, channel):
    lines = (
        b"plain\n"
        b'{"type":"n","tags":{"a":"b"},"version":1}\n'
        b'{"type":"k","idempotencyKey":"k"}\n'
        b'{"type":"k","idempotencyKey":"k"}\n'
        b'{"type":"n","channel":"room:2"}\n'
    )
    done = cli("publish", channel, "--stdin", stdin=lines, url=served.url)
    assert done.returncode == 0
    assert done.stderr == "5 published, 2 of them plain lines, as type 'message'\n"
    assert served.channel_pairs(channel) == [
        ("message", "plain"),
        ("n", None),
        ("k", None),
        ("message", '{"type":"n","channel":"room:2"}'),
    ]
    _, payload = served.history(channel)[1]
    assert (payload["tags"], payload["version"]) == ({"a": "b"}, 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("number", "deaths"),
    [
        (signal.SIGKILL, 1),
        pytest.param(signal.SIGKILL, 3, marks=pytest.mark.long),
        pytest.param(signal.SIGTERM, 3, marks=pytest.mark.long),
    ],
)
def test_burst_survives_server_restarts_exactly_once(channel, tmp_path, number, deaths):
    lines = 300 * deaths  # less than the history keeps
    port = free_port()
    serve = partial(serve_process, "--dev", "--data", tmp_path, port=port)
    url = f"http://127.0.0.1:{port}"
    history = []
    epochs = set()

    def published():
        answer = httpx.get(
            f"{url}/v1/channels/{channel}/history", params={"limit": 1000}, trust_env=False
        ).json()
        history[:] = [event["data"] for event in answer["events"]]
        epochs.add(answer["epoch"])
        return len(history)

    with process("publish", channel, "--stdin", "--patience", "120", url=url) as run:
        for part in range(deaths):
            with serve() as server:
                feeder = threading.Thread(
                    target=feed, args=(run.stdin, range(part * 300, part * 300 + 300))
                )
                feeder.start()
                wait_until(lambda n=part * 300 + 100: published() >= n)
                server.process.send_signal(number)
                feeder.join(SECONDS)
                assert server.process.wait(20) == (-9 if number == signal.SIGKILL else 0)
        with serve_in_thread(port, data=str(tmp_path)):
            assert end_of(run)[0] == 0
            assert published() == lines
    assert history == [str(number) for number in range(lines)]
    assert len(epochs) == 1


def feed(pipe, numbers):
    """Write lines with pauses, so that they are sent in many requests."""
    for number in numbers:
        pipe.write(b"%d\n" % number)
        if number % 3 == 0:
            pipe.flush()
    pipe.flush()
