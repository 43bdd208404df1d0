import os
import resource
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.servers import serve_command
from tidegate.stream import descriptors
from tidegate.stream.descriptors import DescriptorCount, FdBudget, descriptors_left


def limited(code, limits="ulimit -n 300; ulimit -Sn 100"):
    """Run code in a process of its own with these limits; what it prints and logs."""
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
def test_the_soft_limit_becomes_the_hard_one_and_the_log_says_so():
    logged, returned, then = limited(
        RAISE + "import resource; print(resource.getrlimit(resource.RLIMIT_NOFILE))"
    )
    assert returned == "300"
    assert then == "(300, 300)"
    assert logged == f"open files: limited to 300 (was 100){ADVICE}"


@pytest.mark.slow
def test_a_limit_that_is_high_already_stays():
    logged, returned = limited(RAISE, "ulimit -n 200")
    assert returned == "200"
    assert logged == f"open files: limited to 200 (was 200){ADVICE}"


def test_a_limit_that_cannot_be_raised_is_told(monkeypatch, caplog):
    def refuse(kind, limits):
        raise ValueError("current limit exceeds maximum limit")

    monkeypatch.setattr(resource, "getrlimit", lambda kind: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", refuse)
    assert descriptors.raise_limit() == 256
    (record,) = caplog.records
    assert record.levelname == "WARNING"
    assert "limit from 256" in record.getMessage()


def test_where_there_is_no_limit_there_is_no_number(monkeypatch):
    unlimited = (resource.RLIM_INFINITY, resource.RLIM_INFINITY)
    monkeypatch.setattr(resource, "getrlimit", lambda kind: unlimited)
    assert descriptors.raise_limit() is None
    assert descriptors_left() is None


@pytest.mark.slow
@pytest.mark.server
def test_tidegate_serve_raises_its_own():
    serve = shlex.join([sys.executable, "-m", "tidegate", "serve", "--port", "0"])
    with serve_command("/bin/sh", "-c", f"ulimit -n 900; ulimit -Sn 300; exec {serve}") as url:
        limits = Path(f"/proc/{url.process.pid}/limits").read_text(encoding="ascii")
    (line,) = [line for line in limits.splitlines() if line.startswith("Max open files")]
    assert line.split()[3:5] == ["900", "900"]


def test_every_open_file_is_one_less():
    before = descriptors_left()
    opened = [os.dup(0) for _ in range(50)]
    try:
        # Other threads of this process may open and close one meanwhile.
        assert abs(before - 50 - descriptors_left()) < 10
    finally:
        for descriptor in opened:
            os.close(descriptor)


@pytest.mark.slow
def test_with_nothing_left_it_says_so_and_does_not_fail():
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


def test_a_system_that_shows_no_count_is_listed_seldom(tmp_path):
    def fill(number):
        for name in range(number):
            (tmp_path / str(name)).touch()

    class Unsized(DescriptorCount):
        """As Linux was before 6.2: the folder has no size."""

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


def test_a_system_that_shows_nothing_has_no_number(tmp_path, monkeypatch):
    count = DescriptorCount(str(tmp_path / "no" / "such"))
    assert count() is None
    monkeypatch.setattr(descriptors, "_count", count)
    assert descriptors_left() is None


class Left:
    """So many descriptors are left, and how often that was asked."""

    def __init__(self, left):
        self.left = left
        self.asked = 0

    def __call__(self):
        self.asked += 1
        return self.left


def test_streams_have_room_until_the_reserve_is_reached_and_again_when_some_have_gone():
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


def test_who_takes_two_for_each_stream_stays_above_nothing():
    left = Left(1000)
    room = FdBudget(left, reserve=64)
    while room.take():
        left.left -= 2
    assert 60 <= left.left <= 64


def test_without_a_limit_there_is_always_room():
    left = Left(None)
    room = FdBudget(left)
    assert all(room.take() for _ in range(1000))
    assert left.asked <= 4
