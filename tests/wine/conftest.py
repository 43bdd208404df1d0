"""Runs programs on the Windows CPython that `scripts/bootstrap.sh windows` installs."""

import os
import signal
import subprocess
import threading
from contextlib import ExitStack

import httpx
import pytest

from tests.support.leaks import ANCESTOR
from tests.support.manual import ROOT
from tests.support.ports import free_port
from tests.support.servers import wait_until

WINDOWS = ROOT / ".venv/windows"
TIMEOUT = 300  # the first program compiles its imports, which takes minutes on a busy machine


def build_environment():
    environment = os.environ | {"PYTHONUNBUFFERED": "1"}
    # Wine's services are no leak: they exit a few seconds after the last program.
    del environment[ANCESTOR]
    return environment


class Program:
    """A Windows process. Under Wine 8, Python needs pipes as its standard streams."""

    def __init__(self, arguments, folder):
        self.process = subprocess.Popen(
            [WINDOWS / "run-python", *map(str, arguments)],
            cwd=folder,
            env=build_environment(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="cp1252",
            errors="replace",
        )
        self.output = ""
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self):
        with self.process.stdout:
            for line in self.process.stdout:
                self.output += line
                print(line, end="")  # noqa: T201 - for the report of a failure

    def expect(self, text):
        wait_until(lambda: text in self.output or not self._reader.is_alive(), TIMEOUT, pause=0.05)
        assert text in self.output

    def finish(self, status=0):
        """Wait until the program and its children have exited cleanly, and return the output."""
        assert self.process.wait(TIMEOUT) == status
        self._reader.join(TIMEOUT)
        assert not self._reader.is_alive(), "a child process still has the pipe"
        assert "Traceback" not in self.output
        return self.output

    def press_ctrl_c(self):
        self.process.send_signal(signal.SIGINT)  # Wine turns it into CTRL_C_EVENT

    def stop(self, status=0):
        self.press_ctrl_c()
        return self.finish(status)

    def kill(self):
        self.process.kill()
        self.process.wait(TIMEOUT)
        self.process.stdin.close()
        self._reader.join(TIMEOUT)


@pytest.fixture(scope="session")
def wine_services():
    """Keep an idle shell running, or Wine's services would inherit the pipes of a test."""
    assert (WINDOWS / "run").exists(), "Windows CPython is missing; run `make test-windows`"
    shell = [WINDOWS / "run", "cmd"]
    options = {"env": build_environment(), "stdout": subprocess.DEVNULL}
    with subprocess.Popen(shell, stdin=subprocess.PIPE, **options) as idle:
        try:
            # This returns once the services have started.
            subprocess.run([*shell, "/c", "exit"], check=True, timeout=TIMEOUT, **options)
            yield
        finally:
            idle.kill()


@pytest.fixture
def python(wine_services, tmp_path):
    """A function that starts Python with its arguments in the test's folder."""
    with ExitStack() as stack:

        def start(*arguments):
            program = Program(arguments, tmp_path)
            stack.callback(program.kill)
            return program

        yield start


@pytest.fixture
def tidegate(python):
    return lambda *arguments: python("-m", "tidegate", *arguments)


@pytest.fixture
def port():
    return free_port()


@pytest.fixture
def http(port):
    url = f"http://127.0.0.1:{port}"
    headers = {"Connection": "close"}  # tests kill servers
    with httpx.Client(base_url=url, headers=headers, timeout=TIMEOUT, trust_env=False) as client:
        yield client


@pytest.fixture
def wait_for_server(http):
    def responds():
        try:
            return http.get("/").is_success
        except httpx.TransportError:
            return False

    return lambda: wait_until(responds, TIMEOUT, pause=0.1)
