"""A restartable Python process with a log. See `programs.control` for commands and records."""

import json
import os
import signal
import time
from contextlib import contextmanager
from pathlib import Path

from tests.chaos.forkserver import Child
from tests.chaos.programs.control import DONE

ROOT = Path(__file__).parents[2]
TIMEOUT = 120


class Tail:
    """Returns the complete lines that were added to a file since the last read."""

    def __init__(self, path):
        self.path = path
        self._offset = 0
        path.touch()

    def read(self):
        with self.path.open("rb") as file:
            file.seek(self._offset)
            lines = [line for line in file.read().splitlines(keepends=True) if line[-1:] == b"\n"]
        self._offset += sum(map(len, lines))
        return [line.decode() for line in lines]


class Process:
    """Runs ``python -m ARGUMENTS`` with Tidegate from ``source``; ready once it logs ``banner``."""

    def __init__(self, path, source, arguments, *, banner=DONE, **env):
        self.name = path.name
        self.source = source
        self.arguments = arguments
        self.banner = banner
        self.popen = None
        self.config = path.with_suffix(".toml")
        self._log = Tail(path.with_suffix(".log"))
        self._records = Tail(path.with_suffix(".jsonl"))
        self.env = {"CHAOS_CONFIG": self.config, "CHAOS_RECORDS": self._records.path, **env}

    def spawn(self):
        env = {**os.environ, **self.env, "PYTHONPATH": f"{self.source}{os.pathsep}{ROOT}"}
        self._log.read()
        with self._log.path.open("ab") as log:
            self.popen = Child(self.arguments, env, log.fileno())

    def wait_until_ready(self, *, retries=0):
        deadline = time.monotonic() + TIMEOUT
        while not any(line.startswith(self.banner) for line in self._log.read()):
            if retries and self.popen.poll() is not None:
                retries -= 1
                self.kill()
                self.spawn()
            elif not retries:
                self.check_alive()
            assert time.monotonic() < deadline, self._describe("does not respond")
            time.sleep(0.02)

    def check_alive(self):
        assert self.popen.poll() is None, self._describe(f"exited with {self.popen.returncode}")

    def _describe(self, problem):
        return f"{self.name} {problem}:\n{self._log.path.read_text()[-2000:]}"

    def send(self, **command):
        self.popen.stdin.write(json.dumps(command).encode() + b"\n")

    def read_records(self):
        return map(json.loads, self._records.read())

    def stop(self):
        self.popen.send_signal(signal.SIGTERM)
        self.popen.wait(TIMEOUT)
        self.kill()

    def kill(self):
        if self.popen:
            self.popen.close()
            self.popen = None

    @contextmanager
    def frozen(self):
        self.popen.send_signal(signal.SIGSTOP)
        yield
        self.popen.send_signal(signal.SIGCONT)


def start(*processes):
    """Start processes at once. Retry as a supervisor does: they exit while the broker is down."""
    for process in processes:
        process.spawn()
    for process in processes:
        process.wait_until_ready(retries=10)
