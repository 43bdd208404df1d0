"""``tidegate serve``: its options, and its one-line errors."""

import json
import re
import socket
import subprocess
import sys

import httpx
import pytest

from tests.cli.commands import environment, redirected
from tests.support.servers import open_stream, read_until, serve_process

pytestmark = [pytest.mark.server, pytest.mark.timeout(180)]


def publish_outside_the_namespaces(url):
    event, headers = {"channel": "other:1", "type": "n"}, {"Authorization": "Bearer secret"}
    return httpx.post(f"{url}/v1/publish", json=event, headers=headers, trust_env=False).status_code


def test_serve_applies_options_and_exits_cleanly(tmp_path):
    (file := tmp_path / "tidegate.toml").write_text("[namespaces.room]\n")
    origins = ["https://a.example", "https://b.example"]
    options = ["--config", file, "--event-ring-size", "2000000"]
    options += [f"--allow-origin={origin}" for origin in origins]
    with (
        serve_process(*options, env={"TIDEGATE_TOKEN": "secret"}) as url,
        httpx.Client(base_url=url, trust_env=False) as http,
    ):
        assert http.get("/capabilities").status_code == 401
        http.headers["Authorization"] = "Bearer secret"
        assert http.get("/capabilities").json()["limits"]["ringSize"] == 1_000_000
        for origin in origins:
            answer = http.get("/healthz", headers={"Origin": origin})
            assert answer.headers["access-control-allow-origin"] == origin
        assert publish_outside_the_namespaces(url) == 400
        # A client tries to forge a line of the log.
        http.post("/session", json={"sessionId": "a"})
        path = "/session/a/events?lastEventId=x%0d%0aERROR%20forged%1b%5b2J"
        with open_stream(url.address, path, "Authorization: Bearer secret") as client:
            read_until(client, b"retry: ")
        assert url.terminate() == 0
    assert f"Tidegate serves {url}\n" in url.lines
    [warning] = [line for line in url.lines if "--event-ring-size" in line]
    assert warning.startswith("WARNING ")
    assert "2000000 is more than the maximum; 1000000 is used" in warning
    assert "forged" in url.output
    assert not re.search("^ERROR|\x1b|Traceback", url.output, re.MULTILINE)


@pytest.mark.slow
def test_unwritable_stdout_error_is_one_line():
    done = redirected(">/dev/full", "serve", "--dev", "--port", "0")
    assert (done.returncode, done.stderr) == (
        1,
        "tidegate: stdout cannot be written: No space left on device\n",
    )


def test_port_in_use_error_is_one_line(cli):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        done = cli("serve", "--dev", "--port", port)
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr.startswith(f"tidegate: port {port} of 127.0.0.1 is in use")
    assert done.stderr.count("\n") == 1


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ([], "or pass --dev"),
        (["--host", "0.0.0.0"], "set --token"),
        (["--host", "0.0.0.0", "--token", "x", "--dev"], "--dev is for local use only"),
        (["--dev", "--allow-origin", "nonsense"], "is not a valid origin"),
        (["--dev", "--allow-origin", "*"], "set --token"),
        (["--token", "a b"], "--token must be"),
        (["--host", ""], "--host is empty"),
        (["--dev", "--workers", "2"], "--workers 2 needs a shared broker"),
        (["--dev", "--workers", "2", "--data", "d"], "--workers 2 needs a shared broker"),
        (["--port", "70000"], "'--port'"),
        (["--broker", "memory:", "--data", "d"], "--broker and --data are mutually exclusive"),
        (["--dev", "--broker", "http://h"], "memory:"),
        (["--broker", "nonsense"], "gateway.broker must be the URL of a broker"),
        (["--data", ""], "gateway.data is empty"),
        (["--dev", "--data", "/proc/x"], "cannot be created"),
        (["--event-ring-size", "-1"], "'--event-ring-size'"),
    ],
)
@pytest.mark.slow
def test_invalid_settings_error_is_one_line(cli, monkeypatch, tmp_path, options, words):
    monkeypatch.chdir(tmp_path)
    done = cli("serve", "--port", "0", *options)
    assert (done.returncode, done.stdout) == (2, "")
    assert words in done.stderr
    assert done.stderr.count("\n") == 1


# -- channels and the configuration --------------------------------------------------------


@pytest.mark.slow
def test_flags_override_environment_and_file(cli, tmp_path):
    file = tmp_path / "tidegate.toml"
    file.write_text(
        "[server]\nevent_ring_size = 1\nmax_sessions = 1\ndev = true\n"
        '[gateway]\nnode = "of-the-file"\ndata = "history"\n[namespaces.room]\n'
    )
    environ = {
        "TIDEGATE__SERVER__EVENT_RING_SIZE": "2",
        "TIDEGATE__GATEWAY__NODE": "of-the-environment",
    }
    with serve_process("--config", file, "--event-ring-size", "3", env=environ) as url:
        answer = httpx.get(f"{url}/capabilities", trust_env=False)
        assert answer.json()["limits"]["ringSize"] == 3
        with httpx.stream("GET", f"{url}/v1/stream?channel=room:1", trust_env=False) as stream:
            opened = next(line for line in stream.iter_lines() if line.startswith("data: "))
        assert '"node":"of-the-environment"' in opened
        assert httpx.post(f"{url}/session", trust_env=False).status_code == 201
        assert httpx.post(f"{url}/session", trust_env=False).status_code == 429
        second = cli("serve", "--dev", "--port", "0", "--data", tmp_path / "history")
    # Beside the file, wherever the process was started.
    assert (tmp_path / "history" / "tidegate.sqlite").is_file()
    # A second server cannot use the same folder.
    assert (second.returncode, second.stdout) == (3, "")
    assert re.fullmatch(r"tidegate: .*is in use by another broker.*\n", second.stderr)
    assert f"(process {url.process.pid})" in second.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "words"),
    [("data", "cannot be created"), ("data/tidegate.sqlite", "is not a SQLite database")],
)
def test_unusable_data_folder_error_is_one_line(cli, tmp_path, path, words):
    file = tmp_path / path
    file.parent.mkdir(exist_ok=True)
    file.write_text("something else")
    done = cli("serve", "--dev", "--port", "0", "--data", tmp_path / "data")
    assert (done.returncode, done.stdout) == (2, "")
    assert words in done.stderr
    assert done.stderr.startswith("tidegate: ")
    assert done.stderr.count("\n") == 1


@pytest.mark.parametrize(
    ("content", "words"),
    [
        ("[server]\nprot = 1\n", "there is no key prot; did you mean port?"),
        ('[server]\nport = "x"\n', "server.port must be an integer from 0 to 65535"),
        ('[server]\nhost = "0.0.0.0"\n', "replace --dev with --token"),
        ('[gateway]\nbroker = "nosuch://127.0.0.1"\n', "memory:"),
        ("[server", "invalid TOML"),
        (None, "there is no such file"),
    ],
)
def test_invalid_config_error_is_one_line(cli, tmp_path, content, words):
    file = tmp_path / "tidegate.toml"
    if content is not None:
        file.write_text(content)
    done = cli("serve", "--dev", "--port", "0", "--config", file)
    assert (done.returncode, done.stdout) == (2, "")
    assert words in done.stderr
    assert done.stderr.count("\n") == 1


def test_unknown_variable_error_is_one_line(cli):
    done = cli("serve", "--dev", "--port", "0", TIDEGATE__SERVER__PROT="1")
    assert (done.returncode, done.stdout) == (2, "")
    assert "TIDEGATE__SERVER__PROT: there is no key prot" in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("package", ["uvicorn", "starlette"])
def test_a_missing_server_package_names_the_install_command(package):
    source = f"import sys; sys.modules[{package!r}] = None; from tidegate.cli import main; main()"
    done = subprocess.run(
        [sys.executable, "-c", source, "serve", "--dev", "--port", "0"],
        capture_output=True,
        check=False,
        env=environment(),
    )
    assert done.returncode == 1
    assert done.stderr.decode() == (
        f"tidegate: {package} is not installed; run: pip install 'tidegate[server]'\n"
    )


@pytest.mark.slow
def test_json_log_format():
    with serve_process("--dev", "--event-ring-size", "2000000", "--log-format", "json") as url:
        assert httpx.post(f"{url}/session", trust_env=False).status_code == 201
        url.terminate()
        told = [json.loads(line) for line in url.lines if line.startswith("{")]
    assert len(told) == len(url.lines) - 1
    assert ("warning", "tidegate.server") in {(line["level"], line["logger"]) for line in told}


@pytest.mark.slow
def test_the_log_level_broker_and_dev_options_override_the_defaults_and_the_file(tmp_path):
    file = tmp_path / "tidegate.toml"
    file.write_text('[gateway]\ndata = "history"\n[namespaces.room]\n')
    options = ["--token", "secret", "--dev", "--broker", f"sqlite:///{tmp_path}/other.sqlite"]
    with serve_process("--config", file, *options, env={"TIDEGATE_LOG_LEVEL": "error"}) as url:
        assert publish_outside_the_namespaces(url) == 200
    assert url.output == f"Tidegate serves {url}\n"
    assert not (tmp_path / "history").exists()
    assert (tmp_path / "other.sqlite").is_file()
