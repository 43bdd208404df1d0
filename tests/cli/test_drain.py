"""``tidegate drain`` stops the selected server gracefully, or prints a one-line error."""

import signal

import pytest

from tests.support.servers import open_stream, read_to_end, read_until, serve_process
from tidegate._internal import pid_file

pytestmark = [pytest.mark.server, pytest.mark.timeout(180)]


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """A folder for the PID files of this test's servers only."""
    found = tmp_path / "run"
    found.mkdir(mode=0o700)
    monkeypatch.setattr(pid_file, "default_folders", lambda: [found])
    return found


def test_drain_stops_the_server(cli):
    with serve_process("--dev") as url:
        stream = open_stream(url.address, "/v1/stream?channel=room")
        read_until(stream, b"stream_open")
        done = cli("drain", "--port", url.address[1])
        assert (done.returncode, done.stderr) == (0, "")
        assert done.stdout.splitlines()[0].startswith(f"{url} is draining, for ")
        assert done.stdout.splitlines()[0].endswith(" s at most")
        assert done.stdout.splitlines()[1:] == [f"{url} has stopped"]
        assert b'"errorKind":"draining"' in read_to_end(stream)
        stream.close()
        assert url.process.wait(20) == 0
        assert "Traceback" not in url.output
        again = cli("drain", "--port", url.address[1])
        assert again.returncode == 1
        assert f"no running server found on port {url.address[1]}" in again.stderr


@pytest.mark.slow
def test_pid_file_option_finds_the_server(cli, tmp_path, folder):
    path = tmp_path / "node.pid"
    with serve_process("--dev", "--pid-file", str(path)) as url:
        assert path.read_text().splitlines()[:2] == [str(url.process.pid), str(url)]
        assert cli("drain").returncode == 1
        done = cli("drain", "--pid-file", path, "--port", 1)
        assert (done.returncode, f"belongs to {url}, not to port 1" in done.stderr) == (2, True)
        second = cli("serve", "--dev", "--port", 0, "--pid-file", path)
        assert second.returncode == 1
        assert "belongs to a running server" in second.stderr
        assert cli("drain", "--pid-file", path).returncode == 0
        assert url.process.wait(20) == 0
    assert not path.exists()
    assert "cannot be read (No such file" in cli("drain", "--pid-file", path).stderr


def test_several_servers_require_port(cli, folder):
    with (
        pid_file.held_pid_file("http://127.0.0.1:1", seconds=1, folders=[folder]),
        pid_file.held_pid_file("http://127.0.0.1:2", seconds=1, folders=[folder]),
    ):
        done = cli("drain")
        assert done.returncode == 2
        assert "http://127.0.0.1:1, http://127.0.0.1:2; select one with --port" in done.stderr


def test_stale_pid_file_is_ignored(cli, folder):
    path = folder / "1-1.pid"
    path.write_text("1\nhttp://127.0.0.1:1\n1\n")
    assert "no running server found" in cli("drain").stderr
    assert "does not belong to a running server" in cli("drain", "--pid-file", path).stderr


def test_timeout_is_reported(cli, folder):
    before = signal.signal(signal.SIGTERM, lambda *_: None)
    try:
        with pid_file.held_pid_file("http://127.0.0.1:1", seconds=0.1, folders=[folder]):
            done = cli("drain")
    finally:
        signal.signal(signal.SIGTERM, before)
    assert done.returncode == 1
    assert "still running after 0.1 s" in done.stderr


def test_permission_error_is_reported(cli, folder, monkeypatch):
    def refuse(pid, number):
        raise PermissionError

    monkeypatch.setattr("os.kill", refuse)
    with pid_file.held_pid_file("http://127.0.0.1:1", seconds=0.1, folders=[folder]):
        assert "is another user's process" in cli("drain").stderr
