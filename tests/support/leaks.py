"""A pytest plugin that fails the test that leaks a task, an exception, a thread or a process.

Whatever a module- or session-scoped fixture starts during its setup may run until its teardown.
"""

import asyncio
import gc
import inspect
import logging
import os
import re
import signal
import sys
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

# Seconds for whatever is still finishing. Only a leak waits this long.
GRACE = 4.0
# These belong to no test. The threads stop when they are idle, and the processes with pytest.
# Without SIGALRM, as on Windows, pytest-timeout has a timer thread until after the teardown.
SHARED_THREADS = re.compile(
    r"tidegate-handler-|tidegate-sql$|Dummy-|AnyIO worker thread|pytest_timeout "
)
SHARED_PROCESSES = re.compile(r"forkserver|multiprocessing.resource_tracker")
# A module's event loop or server starts these on demand, so they may run until the module ends.
POOL_THREADS = re.compile(r"asyncio_|.*_connection_worker_thread")
# Descendants inherit this variable, which identifies them after their parent has exited.
ANCESTOR = "PYTEST_ANCESTOR"


@dataclass
class Process:
    pid: int

    def __post_init__(self):
        self.program = self.read("comm")  # still known after it has exited

    def read(self, name):
        try:
            return Path(f"/proc/{self.pid}/{name}").read_bytes()
        except OSError:
            return b""

    def find_parent(self):
        """Return the parent, or None if this process has exited."""
        fields = self.read("stat").rpartition(b")")[2].split()
        return Process(int(fields[1])) if fields and fields[0] not in b"ZX" else None

    def is_alive(self):
        return self.find_parent() is not None

    def read_command(self):
        return self.read("cmdline").replace(b"\0", b" ").decode(errors="replace").strip()

    def is_started_by_test(self):
        """Children, orphans and a fork server's forks are. Other descendants have an owner."""
        this, parent = Process(os.getpid()), self.find_parent()
        if parent is None:
            return False
        if parent == this:
            return not SHARED_PROCESSES.search(self.read_command())
        if parent.find_parent() == this and SHARED_PROCESSES.search(parent.read_command()):
            return True
        if f"{ANCESTOR}={this.pid}".encode() not in self.read("environ").split(b"\0"):
            return False
        while parent not in (this, None):
            parent = parent.find_parent()
        return parent is None


def find_unretrieved():
    """Return the futures whose exception asyncio would report if they were freed now."""
    kinds = (asyncio.Future, asyncio.StreamReaderProtocol)
    found = [candidate for candidate in gc.get_objects() if issubclass(type(candidate), kinds)]
    for candidate in found:
        # A stream keeps its connection's error for `wait_closed`, which is optional. Its finalizer
        # retrieves the error, but in a reference cycle it runs only after this check.
        if isinstance(candidate, asyncio.StreamReaderProtocol):
            candidate.__del__()
    return [
        candidate
        for candidate in found
        if isinstance(candidate, asyncio.Future) and _is_unretrieved(candidate)
    ]


def _is_unretrieved(future):
    try:
        return future._log_traceback
    except RuntimeError:  # another thread is still constructing it
        return False


class Detector(logging.Handler):
    """Also a handler of asyncio's log, which reports a lost task when it is freed."""

    def __init__(self):
        super().__init__()
        self.messages = []  # the current test's leaks
        self.seen = set()  # the threads and processes at the last call of `find_started`
        self.unowned = []  # the threads and processes that must end with the current test
        self.owned = {}  # those that must end with a wider-scoped fixture, by fixture

    def emit(self, record):
        message = record.getMessage()
        if "was never retrieved" in message or "destroyed but it is pending" in message:
            self.messages.append(message)

    def find_started(self):
        """Return the threads and processes that were started since the last call."""
        names = os.listdir("/proc") if sys.platform == "linux" else []  # noqa: PTH208 - faster
        running = {*threading.enumerate(), *filter(str.isdigit, names)}
        new, self.seen = running - self.seen, running
        processes = [Process(int(resource)) for resource in new if isinstance(resource, str)]
        threads = [thread for thread in new if isinstance(thread, threading.Thread)]
        return [
            *filter(Process.is_started_by_test, processes),
            *(thread for thread in threads if not SHARED_THREADS.match(thread.name)),
        ]

    def pytest_collection_finish(self):
        self.find_started()
        gc.collect()
        gc.freeze()

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef):
        if fixturedef.scope == "function":
            return (yield)
        self.unowned += self.find_started()
        try:
            return (yield)
        finally:
            self.owned[fixturedef] = self.find_started()

    def pytest_fixture_post_finalizer(self, fixturedef):
        self.unowned += self.owned.pop(fixturedef, [])

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_teardown(self, item):
        try:
            yield
        finally:
            self.check_futures(item)
            self.check_threads_and_processes()
            messages, self.messages = self.messages, []
        if messages:
            pytest.fail("\n".join(f"Leaked {message}" for message in messages), pytrace=False)

    def check_futures(self, item):
        # Older objects are frozen, so this visits and collects only those of the current test.
        for future in find_unretrieved():
            # In an open loop, a task may be about to retrieve the exception.
            if future.get_loop().is_closed():
                self.messages.append(f"unretrieved exception {future.exception()!r} of {future!r}")
        future = None
        # Finalizers, such as an open socket's warning, must not run during a later test.
        getattr(item, "funcargs", {}).clear()
        hook, sys.unraisablehook = sys.unraisablehook, self.record_unraisable
        try:
            gc.collect()
        finally:
            sys.unraisablehook = hook
        gc.freeze()

    def record_unraisable(self, unraisable):
        self.messages.append(f"object whose finalizer raised {unraisable.exc_value!r}")

    def find_owner(self, started):
        """Return the active fixture that a test's thread or process belongs to, if any."""
        if isinstance(started, threading.Thread):
            fixtures = (owner for owner in self.owned if owner.scope != "session")
            return next(fixtures, None) if POOL_THREADS.match(started.name) else None
        # A test may restart a fixture's server: the same program replaces one that has exited.
        for fixture, owned in self.owned.items():
            for old in owned:
                same = isinstance(old, Process) and old.program == started.program
                if same and started.is_alive() and not old.is_alive():
                    owned.remove(old)
                    return fixture
        return None

    def check_threads_and_processes(self):
        started = []
        for resource in self.unowned + self.find_started():
            self.owned.get(self.find_owner(resource), started).append(resource)
        self.unowned = []
        deadline = time.monotonic() + GRACE
        while (started := [resource for resource in started if resource.is_alive()]) and (
            time.monotonic() < deadline
        ):
            time.sleep(0.002)
        for resource in started:
            if isinstance(resource, Process):
                self.messages.append(f"process {resource.pid}: {resource.read_command()}")
                with suppress(ProcessLookupError):
                    os.kill(resource.pid, signal.SIGKILL)
            else:
                self.messages.append(f"thread {resource.name!r}")


def pytest_configure(config):
    os.environ[ANCESTOR] = str(os.getpid())
    detector = Detector()
    config.pluginmanager.register(detector, "leak-detector")
    logging.getLogger("asyncio").addHandler(detector)


@pytest.fixture(autouse=True)
def _check_tasks_of_async_test(request):
    if inspect.iscoroutinefunction(request.function):
        request.getfixturevalue("_check_tasks")


@pytest.fixture
async def _check_tasks(request):
    """Look for tasks after the test's other fixtures have ended, and before its loop closes."""
    before = asyncio.all_tasks()
    yield
    messages = request.config.pluginmanager.get_plugin("leak-detector").messages
    # The task that waits for this teardown is new, too.
    tasks = {running for running in asyncio.all_tasks() - before if not _is_runner(running)}
    if tasks:
        _, tasks = await asyncio.wait(tasks, timeout=GRACE)
    for task in tasks:
        messages.append(f"task {task!r}")
        task.cancel()
    # If the loop outlives the test, anyio would raise an unretrieved exception in the next one.
    find_unretrieved()  # the collector may finalize a stream's future before the stream
    gc.collect()


def _is_runner(task):
    return getattr(task.get_coro(), "__qualname__", "").startswith("TestRunner.")
