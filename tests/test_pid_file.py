"""A PID file is trusted only while its process runs, and only if it is the user's own."""

import os
import subprocess
import sys

import pytest

from tidegate._internal import pid_file
from tidegate._internal.pid_file import (
    RunningServer,
    default_folders,
    held_pid_file,
    running_servers,
)

URL = "http://127.0.0.1:8765"

LEFT_BEHIND = """
import os, sys
from pathlib import Path
from tidegate._internal.pid_file import held_pid_file
with held_pid_file(sys.argv[1], seconds=5, folders=[Path(sys.argv[2])]) as path:
    print(path, flush=True)
    os._exit(1)
"""


def test_a_server_is_found_while_it_runs(tmp_path):
    with held_pid_file(URL, seconds=20, folders=[tmp_path]) as path:
        [found] = running_servers([tmp_path])
        assert found == RunningServer(os.getpid(), URL, 20.0, path)
        assert (found.port, found.alive) == (8765, True)
        assert path.stat().st_mode & 0o777 == 0o644
    assert running_servers([tmp_path]) == []
    assert not found.alive
    assert list(tmp_path.iterdir()) == []


def test_servers_are_distinguished_by_port(tmp_path):
    with (
        held_pid_file("http://127.0.0.1:9", seconds=1, folders=[tmp_path]),
        held_pid_file("http://[::1]:8", seconds=1, folders=[tmp_path]),
    ):
        assert [server.port for server in running_servers([tmp_path])] == [8, 9]


@pytest.mark.slow
def test_stale_pid_file_is_ignored_and_removed(tmp_path):
    command = [sys.executable, "-c", LEFT_BEHIND, URL, str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=50, check=False)
    left = pid_file.Path(done.stdout.strip())
    assert left.exists()
    assert RunningServer.read(left) is None
    assert running_servers([tmp_path]) == []
    with held_pid_file(URL, seconds=1, folders=[tmp_path]):
        assert not left.exists()


def test_folder_is_owner_only(tmp_path):
    folder = tmp_path / "run"
    with held_pid_file(URL, seconds=1, folders=[tmp_path / "none" / "none", folder]) as path:
        assert path.parent == folder
        assert folder.stat().st_mode & 0o777 == 0o700


def test_world_writable_folder_is_ignored(tmp_path, caplog):
    with held_pid_file(URL, seconds=1, folders=[tmp_path]):
        tmp_path.chmod(0o777)
        assert running_servers([tmp_path]) == []
        with held_pid_file(URL, seconds=1, folders=[tmp_path]) as path:
            assert path is None
    assert "tidegate drain will not find this server" in caplog.text


def test_explicit_path_is_written_or_raises(tmp_path):
    path = tmp_path / "node.pid"
    path.write_text("1\n")
    with held_pid_file(URL, seconds=1, path=path):
        assert path.read_text().splitlines()[0] == str(os.getpid())
        with (
            pytest.raises(FileExistsError, match="belongs to a running server"),
            held_pid_file(URL, seconds=1, path=path),
        ):
            pass
        assert RunningServer.read(path)
    with (
        pytest.raises(OSError, match="No such file"),
        held_pid_file(URL, seconds=1, path=path / "x"),
    ):
        pass


@pytest.mark.parametrize(
    "text", ["", "x\ny\nz\n", f"0\n{URL}\n1\n", f"-5\n{URL}\n1\n", "5\nurl\n1"]
)
def test_malformed_file_is_ignored(tmp_path, text):
    with held_pid_file(URL, seconds=1, folders=[tmp_path]) as path:
        path.write_text(text)
        assert RunningServer.read(path) is None


def test_foreign_process_is_ignored(tmp_path, monkeypatch):
    with held_pid_file(URL, seconds=1, folders=[tmp_path]) as path:
        monkeypatch.setattr(pid_file, "_owner_of", lambda _: os.getuid() + 1)
        assert RunningServer.read(path) is None


def test_default_folders_depend_on_the_uid(monkeypatch):
    monkeypatch.setattr(os, "getuid", lambda: 7)
    assert [*map(str, default_folders())] == ["/run/user/7/tidegate", "/tmp/tidegate-7"]
    monkeypatch.setattr(os, "getuid", lambda: 0)
    assert [*map(str, default_folders())] == ["/run/tidegate", "/tmp/tidegate-0"]
