import os
import resource
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.servers import serve_command
from tidegate.stream import descriptors
from tidegate.stream.descriptors import DescriptorCount, FdBudget, descriptors_left


def limited(code, limits="ulimit -n 300; ulimit -Sn 100"):
    """Run code in a subprocess with these limits, and return its output and its log."""
    code = f"import logging; logging.basicConfig(level=logging.DEBUG, format='%(message)s')\n{code}"
    command = f"{limits}; exec {shlex.join([sys.executable, '-W', 'error', '-c', code])}"
    done = subprocess.run(
        ["/bin/sh", "-c", command],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout.splitlines()


ADVICE = "; each stream needs one, so raise the hard limit"
RAISE = "from tidegate.stream.descriptors import raise_limit\nprint(raise_limit(), flush=True)\n"


@pytest.mark.slow
def test_soft_limit_is_raised_and_logged():
    logged, returned, then = limited(
        RAISE + "import resource; print(resource.getrlimit(resource.RLIMIT_NOFILE))"
    )
    assert returned == "300"
    assert then == "(300, 300)"
    assert logged == f"open files: limited to 300 (was 100){ADVICE}"


@pytest.mark.slow
def test_maximal_limit_is_unchanged():
    logged, returned = limited(RAISE, "ulimit -n 200")
    assert returned == "200"
    assert logged == f"open files: limited to 200 (was 200){ADVICE}"


def test_failed_raise_logs_a_warning(monkeypatch, caplog):
    def refuse(kind, limits):
        raise ValueError("current limit exceeds maximum limit")

    monkeypatch.setattr(resource, "getrlimit", lambda kind: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", refuse)
    assert descriptors.raise_limit() == 256
    (record,) = caplog.records
    assert record.levelname == "WARNING"
    assert "limit from 256" in record.getMessage()


def test_unlimited_returns_none(monkeypatch):
    unlimited = (resource.RLIM_INFINITY, resource.RLIM_INFINITY)
    monkeypatch.setattr(resource, "getrlimit", lambda kind: unlimited)
    assert descriptors.raise_limit() is None
    assert descriptors_left() is None


@pytest.mark.slow
@pytest.mark.server
def test_serve_raises_its_descriptor_limit():
    serve = shlex.join([sys.executable, "-m", "tidegate", "serve", "--dev", "--port", "0"])
    with serve_command("/bin/sh", "-c", f"ulimit -n 900; ulimit -Sn 300; exec {serve}") as url:
        limits = Path(f"/proc/{url.process.pid}/limits").read_text(encoding="ascii")
    (line,) = [line for line in limits.splitlines() if line.startswith("Max open files")]
    assert line.split()[3:5] == ["900", "900"]


def test_open_files_reduce_descriptors_left():
    before = descriptors_left()
    opened = [os.dup(0) for _ in range(50)]
    try:
        # Other threads of this process may open and close one meanwhile.
        assert abs(before - 50 - descriptors_left()) < 10
    finally:
        for descriptor in opened:
            os.close(descriptor)


@pytest.mark.slow
def test_exhausted_descriptors_report_zero():
    counted = limited(
        """
import os
from tidegate.stream.descriptors import descriptors_left
assert descriptors_left() > 50
try:
    while True:
        os.dup(0)
except OSError:
    print(descriptors_left())
""",
        "ulimit -n 100",
    )
    assert counted == ["0"]


class Clock:
    def __init__(self):
        self.now = 0.0
        self.step = 0.0

    def __call__(self):
        self.now += self.step
        return self.now


def test_directory_listing_fallback_is_cached(tmp_path):
    def fill(number):
        for name in range(number):
            (tmp_path / str(name)).touch()

    class Unsized(DescriptorCount):
        """Like Linux before 6.2, where the descriptor directory reports no size."""

        def size(self):
            return 0

    clock = Clock()
    count = Unsized(str(tmp_path), clock)
    fill(6)
    clock.step = 0.5
    assert count() == 5
    fill(9)
    clock.step = 0.0
    # It took half a second: not again for fifty.
    clock.now += 49
    assert count() == 5
    clock.now += 2
    assert count() == 8


def test_missing_fd_directory_returns_none(tmp_path, monkeypatch):
    count = DescriptorCount(str(tmp_path / "no" / "such"))
    assert count() is None
    monkeypatch.setattr(descriptors, "_count", count)
    assert descriptors_left() is None


class Left:
    """Reports a set number of free descriptors, and counts the calls."""

    def __init__(self, left):
        self.left = left
        self.asked = 0

    def __call__(self):
        self.asked += 1
        return self.left


def test_budget_keeps_the_reserve():
    left = Left(1000)
    room = FdBudget(left, reserve=64)
    taken = 0
    while room.take():
        taken += 1
        left.left -= 1
    assert left.left == 64
    assert taken == 936
    assert left.asked < 20
    assert not room.take()
    left.left += 1
    assert room.take()
    left.left -= 1
    assert not room.take()


def test_budget_handles_two_descriptors_per_stream():
    left = Left(1000)
    room = FdBudget(left, reserve=64)
    while room.take():
        left.left -= 2
    assert 60 <= left.left <= 64


def test_unlimited_budget_always_admits():
    left = Left(None)
    room = FdBudget(left)
    assert all(room.take() for _ in range(1000))
    assert left.asked <= 4
