"""Several `StandaloneRuns` in one process: in an application factory, and at the exit."""

import pytest

from tests.sync_runs.running import run_python

FACTORY = """
import os, sys, threading
from tests.support.servers import wait_until
from tidegate import StandaloneRuns
from tidegate.testing import use_memory_broker

framework, url = sys.argv[1:]
if url != "memory:":
    use_memory_broker()
if framework == "django":
    import django, django.conf
    django.conf.settings.configure()
    django.setup()

def run_test():
    runs = StandaloneRuns(url, framework=framework)
    assert runs.sync.get("chat", user=1) is None, "found the run of an earlier test"
    ended = threading.Event()
    runs.sync.start("chat", iter("ok"), user=1, on_end=lambda *_: ended.set())
    assert ended.wait(60)

run_test()
threads = threading.active_count()
descriptors = len(os.listdir("/proc/self/fd"))
for _ in range(20):
    run_test()
assert len(os.listdir("/proc/self/fd")) <= descriptors
wait_until(lambda: threading.active_count() <= threads)
"""

EXIT = """
import os, sys, threading, time
from tidegate import StandaloneRuns

both_failed = threading.Barrier(2)
saved = threading.Event()

def generate():
    while not saved.is_set():
        yield "word"
        time.sleep(0.05)

def report(status, output):
    os.write(1, f"saved as {status}\\n".encode())

def save(status, output):
    both_failed.wait(60)
    report(status, output)
    saved.set()

for key, timeout, on_end in ("a", 600, report), ("b", 0.1, save), ("c", 0.1, save):
    runs = StandaloneRuns(sys.argv[1], framework="flask", shutdown_timeout=timeout)
    runs.sync.start(key, generate(), user=1, on_end=on_end)
"""
SQLITE = "sqlite:///runs.db?shared=true"


@pytest.mark.linux
@pytest.mark.parametrize(
    ("framework", "url"), [("flask", SQLITE), ("django", SQLITE), ("flask", "memory:")]
)
def test_a_factory_keeps_no_thread_or_descriptor(tmp_path, framework, url):
    assert run_python(tmp_path, "-c", FACTORY, framework, url) == ""


@pytest.mark.timeout(300)
@pytest.mark.parametrize("url", [SQLITE, "memory:"])
def test_all_timeouts_start_at_the_exit(tmp_path, url):
    """Two runs can only be saved together, and the run with the longer timeout waits for that."""
    output = run_python(tmp_path, "-c", EXIT, url)
    assert (output.count("saved as failed"), output.count("saved as finished")) == (2, 1)
    assert "on_end" not in output
