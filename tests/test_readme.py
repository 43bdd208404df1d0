"""The examples of README.md and docs/ run, and print what the pages say they print.

A python fence carries a file name. Followed by a text fence, it is a script with that output;
``app.py`` is served by the command of the shell fence behind it, and ``test_*.py`` is given to
pytest. Beside each lie the other files of its page. No python fence is left out, so an excerpt
that cannot run alone is marked ``py``. In the README, a comment gives a script's output.

test_guides.py follows the guides to sessions and the gateway, with their shell commands.
"""

import contextlib
import json
import re
import shlex
import signal
import subprocess
import sys
import time
import tomllib
from pathlib import Path

import httpx
import pytest

from tests.support.manual import (
    ROOT,
    TIMEOUT,
    TUTORIALS,
    environment,
    fences,
    lay_out,
    run,
)
from tests.support.servers import serve_command, serve_process
from tidegate.client import connect_sync

PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
SERVER = "http://127.0.0.1:8765"

pytestmark = pytest.mark.timeout(300)


ALL = [fence for page in PAGES for fence in fences(page)]
FOLLOWED = list(zip(ALL, [*ALL[1:], None], strict=True))
SCRIPTS = [
    pytest.param(fence, following.text, id=str(fence))
    for fence, following in FOLLOWED
    if fence.language == "python"
    and following is not None
    and following.page == fence.page
    and following.language == "text"
    and not following.before
]
SCRIPTS += [
    pytest.param(fence, "".join(re.findall(r"# prints: (.*\n)", fence.text)), id=str(fence))
    for fence in fences(ROOT / "README.md")
    if "# prints: " in fence.text
]
APPS = {
    "rooms.py",
    "ticker.py",
    "live_list.py",
    "app.py",
    "billing.py",
    "chat.py",
    "export.py",
    "shop.py",
    "answers.py",
    "progress.py",
}
TESTS = [
    pytest.param(fence, following.text, id=str(fence))
    for fence, following in FOLLOWED
    if fence.language == "python" and fence.name.startswith("test_") and following is not None
]


def argv(command):
    """Split a shell line into arguments, using the program from this interpreter's environment."""
    program, *arguments = shlex.split(command)
    return [str(Path(sys.executable).with_name(program)), *arguments]


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """``tidegate serve --dev``, at a free port, with what the Python client's page publishes."""
    commands = [
        line
        for fence in fences(ROOT / "docs/reference/client.md")
        if fence.language == "sh"
        for line in fence.text.splitlines()
        if line.startswith("tidegate publish")
    ]
    with serve_process("--dev") as url:
        for command in commands:
            run(argv(command), tmp_path_factory.mktemp("publisher"), TIDEGATE_URL=str(url))
        yield str(url)


@pytest.mark.parametrize(("fence", "expected"), SCRIPTS)
def test_a_script_prints_what_the_page_says(fence, expected, tmp_path, request):
    source = fence.text
    if SERVER in source:
        source = source.replace(SERVER, request.getfixturevalue("server"))
    lay_out(fence.page, tmp_path)
    (tmp_path / fence.name).write_text(source, encoding="utf-8")
    assert run([sys.executable, fence.name], tmp_path) == expected


@pytest.mark.parametrize("name", ["first_stream.py", "first_gateway.py", "first_bus.py"])
def test_a_program_of_the_readme_leaves_no_file_or_warning(name, tmp_path):
    (fence,) = (fence for fence in fences(ROOT / "README.md") if fence.name == name)
    (tmp_path / name).write_text(fence.text, encoding="utf-8")
    done = subprocess.run(
        [sys.executable, name],
        cwd=tmp_path,
        env=environment(TMPDIR=str(tmp_path)),
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert [path.name for path in tmp_path.iterdir()] == [name]


@pytest.mark.parametrize(("fence", "command"), TESTS)
def test_the_tests_of_a_page_pass(fence, command, tmp_path):
    lay_out(fence.page, tmp_path)
    # Loading every pytest plugin in .venv takes far longer than the tests.
    command = [*argv(command), "-p", "anyio"]
    shown = run(command, tmp_path, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    count = len(re.findall(r"^(?:async )?def test_", fence.text, re.MULTILINE))
    assert f"{count} passed" in shown


def test_every_python_fence_is_executed():
    executed = {param.values[0] for param in [*SCRIPTS, *TESTS]}.union(*TUTORIALS.values())
    left = [
        str(fence)
        for fence in ALL
        if fence.language == "python" and fence not in executed and fence.name not in APPS
    ]
    assert left == []


@pytest.mark.parametrize("page", [page for page in PAGES if page.parent == ROOT], ids=str)
def test_examples_of_the_readme_are_short(page):
    for fence in fences(page):
        lines = [line for line in fence.text.splitlines() if line.strip()]
        assert len(lines) <= 25, str(fence)


def event_of(lines):
    """Read one frame, skipping heartbeats and retry, and return its id, type and envelope."""
    fields = {}
    for line in lines:
        if not line and "data" in fields:
            return fields.get("id"), fields["event"], json.loads(fields["data"])
        name, _, value = line.partition(": ")
        fields[name] = value
    raise AssertionError("the stream ended")


@contextlib.contextmanager
def served(name, folder):
    """Serve an example with the command that follows it on the page, and yield its URL."""
    fence, command = next((f, following) for f, following in FOLLOWED if f.name == name)
    (folder / name).write_text(fence.text, encoding="utf-8")
    with serve_command(
        *argv(command.text), "--port", "0", "--app-dir", str(folder), alive="/openapi.json"
    ) as url:
        yield url


def test_the_app_of_the_quickstart_streams_resumes_and_drains(tmp_path):
    with (
        served("app.py", tmp_path) as url,
        httpx.Client(base_url=str(url), timeout=TIMEOUT) as client,
        contextlib.ExitStack() as stack,
    ):
        for price in (101, 102):
            assert client.post(f"/prices/{price}").status_code == 200
        response = stack.enter_context(
            client.stream("GET", "/prices", headers={"Last-Event-ID": "1"})
        )
        lines = response.iter_lines()
        identity, kind, envelope = event_of(lines)
        epoch = response.headers["Tidegate-Epoch"]
        assert (identity, kind, envelope["data"]) == (f"{epoch}-2", "price", {"price": 102})
        _, kind, _ = event_of(lines)
        assert kind == "replay_complete"
        assert client.post("/prices/103").status_code == 200
        identity, kind, envelope = event_of(lines)
        assert (identity, envelope["data"]) == (f"{epoch}-3", {"price": 103})
        assert url.terminate() in (0, -signal.SIGTERM)
        _, kind, envelope = event_of(lines)
        assert (kind, envelope["data"]["errorKind"]) == ("stream_error", "draining")


def test_the_app_with_sessions_publishes_what_its_generator_yields(tmp_path):
    with served("chat.py", tmp_path) as url:
        answer = httpx.post(f"{url}/ask/a1", params={"question": "why?"}, timeout=TIMEOUT)
        words = []
        with connect_sync(f"{url}{answer.text}") as stream:
            for event in stream:
                if event.type == "done":
                    break
                if event.type == "token":
                    words.append(event.data)
        assert words == ["You", "asked:", "why?"]


def test_the_app_with_a_bus_handles_what_its_routes_publish(tmp_path):
    with contextlib.chdir(tmp_path), served("shop.py", tmp_path) as url:
        headers = {"X-Request-ID": "r1"}
        assert httpx.post(f"{url}/orders/7/pay", headers=headers, timeout=TIMEOUT).is_success
        deadline = time.monotonic() + TIMEOUT
        while not (shipped := httpx.get(f"{url}/shipped", timeout=TIMEOUT).json()):
            assert time.monotonic() < deadline
        assert shipped == {"7": "r1"}


@pytest.mark.linux
def test_the_flask_answer_continues_after_its_reader_has_left(tmp_path):
    fence, command = next(pair for pair in FOLLOWED if pair[0].name == "answers.py")
    health_check = 'app.add_url_rule("/healthz", view_func=lambda: "ok")\n'
    (tmp_path / fence.name).write_text(fence.text + health_check, encoding="utf-8")
    options = ["--bind", "127.0.0.1:0", "--chdir", str(tmp_path), "--no-control-socket"]
    with serve_command(*argv(command.text), *options) as url:
        with httpx.stream("POST", f"{url}/answers/chat-1", timeout=TIMEOUT) as response:
            assert "data: This" in response.iter_lines()
        lines = httpx.get(f"{url}/answers/chat-1", timeout=TIMEOUT).text.splitlines()
    received = [line.removeprefix("data: ") for line in lines if line.startswith("data: ")]
    assert " ".join(received).startswith("This answer continues after its reader has left")


def test_a_server_starts_with_the_configuration_and_the_secrets_of_the_page(tmp_path):
    page = {fence.name: fence.text for fence in fences(ROOT / "docs/reference/config.md")}
    path = tmp_path / "tidegate.toml"
    path.write_text(page["tidegate.toml"], encoding="utf-8")
    secrets = dict.fromkeys(re.findall(r"^export (\w+)=", page["secrets"], re.MULTILINE), "x" * 64)
    with serve_process("--config", str(path), env=secrets) as url:
        token = {"Authorization": f"Bearer {secrets['APP_TOKEN']}"}
        assert httpx.get(f"{url}/v1/channels/room:1", headers=token).status_code == 200


def run_example_of(system):
    """Run the script in the README's row for a system, and return its output."""
    readme = (ROOT / "README.md").read_text("utf-8")
    script = re.search(rf"\| \[{system}\].* \| `\.venv/bin/python (examples/\S+)`", readme)[1]
    return run([sys.executable, script], ROOT)


def test_the_event_bus_example_writes_one_invoice_per_committed_order():
    output = run_example_of("Event bus")
    assert set(re.findall(r"receives OrderPaid\(.*order_id=(\d)\)", output)) == {"1", "3"}
    assert output.endswith("Invoices: [1, 3]\n")


def test_the_sessions_example_prints_a_replay_and_an_eviction():
    lines = run_example_of("Per-session streams").splitlines()
    assert [line.strip() for line in lines if line.startswith(" ")] == [
        "2 step link",
        "3 step test",
        "replay_complete",
        "1 downloaded part-1",
        "2 downloaded part-2",
        "3 downloaded part-3",
        "slow_client_warning",
        "4 downloaded part-4",
        "client_evicted",
    ]


def test_every_make_target_that_a_page_names_exists():
    targets = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text("utf-8"), re.MULTILINE))
    for page in [*PAGES, ROOT / "CONTRIBUTING.md"]:
        text = page.read_text(encoding="utf-8")
        named = set(re.findall(r"(?:^|`)make ([a-z-]+)", text, re.MULTILINE))
        assert named <= targets, page.name


def test_every_test_that_origins_names_exists():
    text = (ROOT / "docs/origins.md").read_text("utf-8")
    named = re.findall(r"`(\S+\.py)::(\w+)`", text)
    assert named
    for path, name in named:
        assert f"def {name}(" in (ROOT / "tests" / path).read_text("utf-8"), f"{path}::{name}"


def test_the_documented_extras_are_those_of_the_package():
    text = (ROOT / "docs/start/install.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| `([\w-]+)` \| .* \| (.*) \|$", text, re.MULTILINE)
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
    extras = declared["project"]["optional-dependencies"]
    assert {name for name, _ in rows} == set(extras)
    for name, brings in rows:
        packages = {re.match(r"[\w-]+", requirement)[0] for requirement in extras[name]}
        for package in packages - {"tidegate"}:
            assert package in brings, f"{name}: {package}"
