"""The leak detector, in a pytest process of its own."""

import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

SAMPLES = """
import asyncio, socket, struct, subprocess, sys, threading, time
import anyio.to_thread, pytest
from tests.support import leaks

kept = []

@pytest.fixture(scope="session")
def anyio_backend():
    return "asyncio"

@pytest.fixture(autouse=True)
def grace(request):
    leaks.GRACE = 60 if request.node.name.startswith("test_clean") else 0.05

def start_thread():
    stop = threading.Event()
    threading.Thread(target=stop.wait, name="sample", daemon=True).start()
    return stop

async def fail():
    raise OSError("sample")

async def test_task():
    kept.append(asyncio.create_task(asyncio.sleep(600), name="sample"))

def test_task_of_closed_loop():
    loop = asyncio.new_event_loop()
    loop.create_task(asyncio.Event().wait())
    loop.run_until_complete(asyncio.sleep(0))
    loop.close()

async def test_exception_still_referenced():
    kept.append(asyncio.create_task(fail()))
    await asyncio.sleep(0)

def test_exception_already_freed():
    async def main():
        asyncio.get_running_loop().create_future().set_exception(OSError("sample"))
    asyncio.run(main())

async def write_after_reset():
    with socket.create_server(("127.0.0.1", 0)) as server:
        _, writer = await asyncio.open_connection(*server.getsockname())
        with server.accept()[0] as peer:
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    kept.append(writer)
    while True:
        writer.write(b"x")
        await writer.drain()

def test_clean_after_reset_stream():
    with pytest.raises(ConnectionError):
        asyncio.run(write_after_reset())

def test_exception_of_reset_stream():
    async def main():
        kept.append(asyncio.create_task(write_after_reset()))
        await asyncio.wait(kept[-1:])
    asyncio.run(main())

def test_clean_with_future_under_construction():
    kept.append(asyncio.Future.__new__(asyncio.Future))

def test_socket_in_cycle():
    cycle = [socket.socket()]
    cycle.append(cycle)

def test_thread():
    start_thread()

@pytest.mark.timeout(600, method="thread")
def test_clean_with_timeout_thread():
    pass

def test_clean_with_idle_anyio_worker():
    # From anyio 4.17, a worker outlives its loop.
    name = anyio.run(anyio.to_thread.run_sync, threading.current_thread).name
    threading.Thread(target=threading.Event().wait, name=name, daemon=True).start()

def test_process():
    kept.append(subprocess.Popen(["sleep", "600"]))

def test_orphan():
    subprocess.run(["sh", "-c", "sleep 600 &"], check=True)

async def test_clean_while_finishing():
    kept.append(asyncio.create_task(asyncio.sleep(0.1)))
    threading.Timer(0.2, int).start()
    kept.append(subprocess.Popen(["sleep", "0.3"]))

@pytest.fixture
async def task():
    task = asyncio.create_task(asyncio.sleep(600))
    yield
    task.cancel()

async def test_clean_after_teardown(task):
    pass

def start_server():
    # Wait until it runs, as real fixtures do. Popen can return before Linux has named the process.
    command = [sys.executable, "-c", "import time; print(flush=True); time.sleep(700)"]
    process = subprocess.Popen(command, stdout=subprocess.PIPE)
    with process.stdout:
        process.stdout.readline()
    return process

class TestSharedFixture:
    @pytest.fixture(scope="class")
    @staticmethod
    async def server():
        stop, task = start_thread(), asyncio.create_task(asyncio.sleep(600))
        processes = [start_server()]
        yield processes
        processes[0].kill()
        processes[0].wait()
        stop.set()
        task.cancel()

    async def test_clean_with_restart_and_executor(self, server):
        server[0].kill()
        server[0].wait()
        server[0] = await asyncio.to_thread(start_server)

    async def test_exception_in_shared_loop(self, server):
        cycle = [asyncio.create_task(fail())]
        cycle.append(cycle)
        await asyncio.sleep(0)

    async def test_clean_last(self, server):
        pass

@pytest.fixture(scope="module")
def leaking_server():
    start_thread()

def test_thread_of_shared_fixture(leaking_server):
    pass
"""

LEAKS = {
    "test_task": "Leaked task <Task pending name='sample'",
    "test_task_of_closed_loop": "destroyed but it is pending",
    "test_exception_still_referenced": "Leaked unretrieved exception OSError('sample')",
    "test_exception_already_freed": "exception was never retrieved",
    "test_exception_in_shared_loop": "OSError: sample",
    "test_exception_of_reset_stream": "Leaked unretrieved exception ",
    "test_socket_in_cycle": "unclosed <socket.socket",
    "test_thread": "Leaked thread 'sample'",
    "test_thread_of_shared_fixture": "Leaked thread 'sample'",
}
if sys.platform == "linux":
    LEAKS |= {"test_process": "sleep 600", "test_orphan": "Leaked process"}


@pytest.fixture(scope="module")
def errors(tmp_path_factory):
    """Each sample's error message, or an empty string if it passed."""
    folder = tmp_path_factory.mktemp("leaks")
    (folder / "test_samples.py").write_text(SAMPLES)
    (folder / "pytest.ini").write_text(
        "[pytest]\nanyio_mode = auto\nfilterwarnings = error\n"
        f"pythonpath = '{Path(__file__).parents[1]}'\n"
        "addopts = --disable-plugin-autoload -p anyio -p timeout -p tests.support.leaks "
        "--junitxml=report.xml\n"
    )
    done = subprocess.run(
        [sys.executable, "-m", "pytest"], cwd=folder, capture_output=True, text=True, check=False
    )
    assert done.returncode == pytest.ExitCode.TESTS_FAILED, done.stdout + done.stderr
    cases = ET.parse(folder / "report.xml").iter("testcase")
    return {case.get("name"): "".join(failure.get("message") for failure in case) for case in cases}


@pytest.mark.parametrize(("sample", "message"), LEAKS.items(), ids=LEAKS)
def test_leak_fails_its_own_test(errors, sample, message):
    assert message in errors[sample]


def test_other_tests_pass(errors):
    others = {name: error for name, error in errors.items() if name.startswith("test_clean")}
    assert list(others.values()) == [""] * 8
