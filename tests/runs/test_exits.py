"""`sys.exit` in the code of a run is an ordinary error, and does not stop the event loop."""

import asyncio
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, wait

import httpx
import pytest

from tests.runs.support import Save, first_event, node, read, script
from tests.support.ports import free_port
from tests.support.servers import serve_command
from tidegate.integrations import ag_ui, ai_sdk, openai


def leave(*_, **__):
    sys.exit(2)


async def exit_directly():
    yield "a"
    leave()


async def exit_in_a_thread():
    yield "a"
    await asyncio.to_thread(leave)


def exit_synchronously():
    yield "a"
    leave()


class ExitsWhenEncoded:
    model_dump = leave


class SyncStream:
    close = leave

    def __iter__(self):
        yield "a"


class AsyncStream:
    close = leave

    def __aiter__(self):
        return script("a")


@pytest.mark.parametrize(
    ("source", "merge"),
    [
        (exit_directly, None),
        (exit_in_a_thread, None),
        (exit_synchronously, None),
        (lambda: script("a", "b"), leave),
        (lambda: script("a", ExitsWhenEncoded(), 600.0), lambda _, item: item),
    ],
)
async def test_an_exit_fails_the_run(source, merge, caplog):
    save = Save()
    async with node() as runs:
        run = await runs.start("k", source(), user=1, merge=merge, on_end=save)
        assert await read(run) == (["a"], "internal")
    assert save.saved == [("failed", ["a"])]
    assert "SystemExit: 2" in caplog.text


@pytest.mark.parametrize("stream", [SyncStream, AsyncStream])
async def test_an_exit_in_close_is_logged_whether_or_not_the_source_was_read(stream, caplog):
    async with node() as runs:
        await runs.start("k", stream(), user=1)
        assert await read(await runs.start("k", stream(), user=1, replace=False)) == (["a"], None)
    assert caplog.text.count("cannot close the source") == 2


class PromptExecutor(ThreadPoolExecutor):
    """Its thread always finishes before the caller continues, as any executor's sometimes does."""

    def submit(self, *args, **kwargs):
        future = super().submit(*args, **kwargs)
        wait([future])
        return future


def test_an_unread_sources_close_is_logged_if_it_fails_at_once(caplog):
    async def main():
        asyncio.get_running_loop().set_default_executor(PromptExecutor())
        async with node() as runs:
            run = await runs.start("k", script("a", 600.0), user=1)
            await runs.start("k", SyncStream(), user=1, replace=False)
            await run.stop()

    asyncio.run(main())
    assert caplog.text.count("cannot close the source") == 1


async def test_an_exit_in_the_cleanup_leaves_a_run_stopped():
    async def answer():
        try:
            yield "a"
            await asyncio.sleep(600)
        finally:
            leave()

    async with node() as runs:
        run = await runs.start("k", answer(), user=1)
        await first_event(run)
        await run.stop()
        assert await run.wait() == "stopped"


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_an_exit_in_on_end_leaves_a_run_unsaved(is_cancelled, caplog):
    async def save(status, output):
        try:
            if is_cancelled:
                asyncio.current_task().cancel()
            await asyncio.sleep(0)
        finally:
            leave()

    async with node() as runs:
        run = await runs.start("k", script("a"), user=1, on_end=save)
        assert await read(run) == (["a"], None)
        assert (await runs.get("k", user=1)).unsaved
    assert "SystemExit: 2" in caplog.text


@pytest.mark.parametrize("source", [exit_directly, exit_synchronously])
async def test_an_exit_fails_the_run_of_each_adapter(source):
    body = {"threadId": "t", "runId": "r", "messages": []}
    async with node() as runs:
        started = [
            await ai_sdk.start(runs, "k", source(), user=1, on_end=leave),
            await ag_ui.start(runs, body, source(), user=1, on_end=leave),
            await openai.start(runs, source(), user=1, model="m", on_end=leave),
        ]
        assert [await run.wait() for run in started] == ["failed"] * 3


SIGNALLED = """
import asyncio, signal, sys
from tidegate import Gateway
from tidegate.runs import Runs

def interrupt(place):
    if place == sys.argv[1]:
        signal.raise_signal(signal.SIGTERM)
        signal.raise_signal(signal.SIGTERM)

class Stream:
    async def __aiter__(self):
        yield "a"
        interrupt("source")

    def close(self):
        interrupt("close")

async def save(status, output):
    interrupt("on_end")

async def main():
    async with Gateway() as gateway, Runs(gateway) as runs:
        run = await runs.start("k", Stream(), user=1, on_end=save)
        await run.wait()

signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("place", ["source", "close", "on_end"])
def test_the_handler_of_a_second_signal_still_ends_the_process(place):
    process = subprocess.run([sys.executable, "-c", SIGNALLED, place], timeout=60, check=False)
    assert process.returncode == 7


UNCHAINED = """
import asyncio, signal, sys
from tidegate import Gateway, Sessions
from tidegate.runs import Runs

place, name, kind = sys.argv[1:]
number = getattr(signal, name)

def interrupt(here):
    if here != place:
        return
    if kind == "late":
        signal.raise_signal(number)
    else:
        sys.exit(2)

class Stream:
    async def __aiter__(self):
        yield "a"
        interrupt("source")

    def close(self):
        interrupt("close")

async def save(status, output):
    interrupt("on_end")

async def work(session):
    interrupt("session")

async def main():
    async with Sessions() as sessions, Gateway() as gateway, Runs(gateway) as runs:
        if kind == "late":
            signal.signal(number, lambda *_: sys.exit(7))
        elif kind == "loop":
            asyncio.get_running_loop().add_signal_handler(number, sys.exit, 7)
        await asyncio.wait([sessions.start_task("job", work).task])
        run = await runs.start("k", Stream(), user=1, on_end=save)
        await run.wait()

if kind == "early":
    signal.signal(number, lambda *_: sys.exit(7))
elif kind == "closed":
    import uvloop

    earlier = uvloop.new_event_loop()
    earlier.add_signal_handler(number, sys.exit, 7)
    earlier.run_until_complete(asyncio.sleep(0))
    earlier.close()
asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("place", "name", "kind", "status"),
    [
        # The work itself exits, beside a handler that is deferred or is not for a stop signal.
        ("source", "SIGTERM", "early", 0),
        ("source", "SIGTERM", "loop", 0),
        ("session", "SIGQUIT", "loop", 0),
        ("source", "SIGHUP", "loop", 0),
        ("source", "SIGWINCH", "early", 0),
        ("source", "SIGUSR1", "closed", 0),
        # These handlers run at once, inside the work.
        ("source", "SIGTERM", "late", 7),
        ("close", "SIGINT", "late", 7),
        ("on_end", "SIGQUIT", "late", 7),
        ("session", "SIGABRT", "late", 7),
        ("source", "SIGHUP", "late", 7),
        ("source", "SIGALRM", "late", 7),
        ("session", "SIGUSR1", "late", 7),
        ("on_end", "SIGUSR2", "late", 7),
        ("close", "SIGXCPU", "late", 7),
        ("source", "SIGVTALRM", "late", 7),
        ("source", "SIGPWR", "late", 7),
    ],
)
def test_a_stop_handler_outside_the_chain_still_ends_the_process(place, name, kind, status):
    command = sys.executable, "-c", UNCHAINED, place, name, kind
    assert subprocess.run(command, timeout=60, check=False).returncode == status


SITE = """
import asyncio, contextlib, sys, uvicorn
from fastapi import FastAPI
from tidegate import Sessions

sessions = Sessions()

@contextlib.asynccontextmanager
async def lifespan(app):
    async with sessions:
        yield

app = FastAPI(lifespan=None if __name__ == "__main__" else lifespan)
app.get("/")(lambda: None)

async def work(session):
    sys.exit(2)

@app.get("/exit")
async def leave():
    run = sessions.start_task("job", work)
    await asyncio.wait([run.task])
    return type(run.error).__name__

async def main():
    async with sessions:  # uvicorn then replaces the chain's handlers
        await uvicorn.Server(uvicorn.Config(app, port=int(sys.argv[1]))).serve()

if __name__ == "__main__":
    asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        "exit_site {port}",
        "gunicorn -k uvicorn.workers.UvicornWorker -b 127.0.0.1:{port} exit_site:app",
        "granian --interface asgi --port {port} exit_site:app",
    ],
)
def test_a_servers_own_handlers_do_not_let_an_exit_stop_it(arguments, tmp_path, monkeypatch):
    (tmp_path / "exit_site.py").write_text(SITE)
    monkeypatch.chdir(tmp_path)
    port = free_port()
    command = sys.executable, "-m", *arguments.format(port=port).split()
    with serve_command(*command, port=port, alive="/") as url:
        assert httpx.get(f"{url}/exit", timeout=60).json() == "RuntimeError"
