"""Runs the command line in a subprocess, as a user does."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from tests.support import servers
from tests.support.ports import free_port

COMMAND = [sys.executable, "-m", "tidegate"]

SECONDS = 50
"""A program takes long to start on a machine that has much to do."""

wait_until = partial(servers.wait_until, seconds=SECONDS)
eventually = partial(servers.eventually, seconds=SECONDS)


def nowhere():
    """Return the URL of a port without a listener."""
    return f"http://127.0.0.1:{free_port()}"


def environment(url=None, **more):
    names = {
        **os.environ,
        "PYTHONPATH": str(servers.SOURCE),
        "PYTHONWARNINGS": "error",
        # What another test run's coverage measures is none of the command's business.
        "COVERAGE_PROCESS_START": "",
        # As at a user's, whatever the tests themselves run under.
        "PYTHONUNBUFFERED": "",
    }
    if url is not None:
        names["TIDEGATE_URL"] = str(url)
    return {**names, **more}


def tidegate(*arguments, url=None, stdin=b"", **env):
    """Run the command line until it exits, and return its status and its output as text."""
    done = subprocess.run(
        [*COMMAND, *map(str, arguments)],
        input=stdin,
        capture_output=True,
        timeout=SECONDS,
        check=False,
        env=environment(url, **env),
    )
    done.stdout, done.stderr = done.stdout.decode(), done.stderr.decode()
    assert "Traceback" not in done.stderr, done.stderr
    return done


def redirected(redirections, *arguments, url=None, stdin=b""):
    """Run the command line until it exits, in a shell and with these shell redirections."""
    done = subprocess.run(
        ["/bin/sh", "-c", f'exec "$@" {redirections}', "sh", *COMMAND, *map(str, arguments)],
        input=stdin,
        capture_output=True,
        timeout=SECONDS,
        check=False,
        env=environment(url),
    )
    done.stdout, done.stderr = done.stdout.decode(), done.stderr.decode()
    assert "Traceback" not in done.stderr, done.stderr
    return done


@contextmanager
def process(*arguments, url=None, **env):
    """Run the command line with pipes until the block ends.

    It handles Ctrl-C even if the tests inherited an ignored SIGINT from a background shell.
    """
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        popen = subprocess.Popen(
            [*COMMAND, *map(str, arguments)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=environment(url, **env),
        )
    finally:
        signal.signal(signal.SIGINT, before)
    try:
        yield popen
    finally:
        if popen.poll() is None:
            popen.kill()
            popen.wait(SECONDS)
        for pipe in (popen.stdin, popen.stdout, popen.stderr):
            pipe.close()


def end_of(popen):
    """Wait for a process to exit, and return its status and its stderr."""
    popen.stdin.close()
    status = popen.wait(SECONDS)
    stderr = popen.stderr.read().decode()
    assert "Traceback" not in stderr, stderr
    return status, stderr


def gone(pid):
    """Return whether a process has exited, even if it is still a zombie."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return True
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
