"""Each module's exports, and the absence of side effects at import."""

import importlib
import inspect
import pkgutil
import re
import subprocess
import sys
from pathlib import Path
from typing import is_typeddict

import pytest

import tidegate

ROOT = Path(__file__).resolve().parent.parent


def module_names():
    yield "tidegate"
    for found in pkgutil.walk_packages(tidegate.__path__, prefix="tidegate."):
        # Neither the entry point nor a module in C, which a module in Python exports.
        if not found.name.rpartition(".")[2].startswith("_"):
            yield found.name


MODULES = sorted(module_names())


def run_python(code):
    """Run code in a fresh interpreter that treats warnings as errors; its output."""
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", code],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.slow
def test_every_module_imports_and_has_the_names_that_it_exports():
    for name in MODULES:
        module = importlib.import_module(name)
        for attribute in getattr(module, "__all__", ()):
            assert hasattr(module, attribute), f"{name}.{attribute}"


@pytest.mark.slow
def test_every_exported_class_and_function_has_a_signature():
    failed = set()
    for module in map(importlib.import_module, MODULES):
        for name in getattr(module, "__all__", ()):
            value = getattr(module, name)
            if inspect.isfunction(value) or (inspect.isclass(value) and not is_typeddict(value)):
                try:
                    inspect.signature(value)
                except NameError, ValueError:  # msgspec evaluates a struct's annotations
                    failed.add(name)
    assert not failed


def test_the_top_level_names_are_the_documented_ones():
    text = (ROOT / "docs/reference/api.md").read_text(encoding="utf-8")
    row = text.partition("\n| [`tidegate`]")[2].partition("\n")[0]
    documented = re.findall(r"`(\w+)`", row)
    assert documented == list(tidegate.__all__)


@pytest.mark.slow
def test_importing_tidegate_starts_nothing_and_loads_no_server_or_client():
    out = run_python(
        """
import asyncio, logging, signal, sys, threading, warnings
warnings.filterwarnings("ignore", ".*get_event_loop_policy")  # deprecated in Python 3.14
handlers = {number: signal.getsignal(number) for number in signal.valid_signals()}
policy = type(asyncio.get_event_loop_policy())
levels = logging.root.level, list(logging.root.handlers)
import tidegate
assert threading.active_count() == 1, threading.enumerate()
assert {number: signal.getsignal(number) for number in signal.valid_signals()} == handlers
assert type(asyncio.get_event_loop_policy()) is policy
assert (logging.root.level, logging.root.handlers) == levels
try:
    asyncio.get_running_loop()
except RuntimeError:
    pass
else:
    raise AssertionError("a loop runs")
extras = {"anyio", "fastapi", "httptools", "httpx", "pydantic", "rich", "starlette", "typer",
          "uvicorn", "uvloop"}
print(sorted(extras & {name.partition(".")[0] for name in sys.modules}))
"""
    )
    assert out.strip() == "[]"


SERVE = """
import tidegate

async def serve():
    channel = tidegate.Channel("c")

    async def app(scope, receive, send):
        request = starlette.requests.Request(scope, receive)
        await tidegate.EventStream(channel, request)(scope, receive, send)

    config = uvicorn.Config(
        app, port=0, http="tidegate.stream:DetachProtocol", lifespan="off", log_config=None
    )
    server = uvicorn.Server(config)
    serving = asyncio.create_task(server.serve())
    while not server.started:
        await asyncio.sleep(0.01)
    port = server.servers[0].sockets[0].getsockname()[1]
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"GET / HTTP/1.1\\r\\nHost: a\\r\\n\\r\\n")
    await reader.readuntil(b"retry: ")
    assert tidegate.stream.engine.engine_of_loop().statistics().streams == 1
    channel.publish("n")
    await reader.readuntil(b"event: n")
    writer.close()
    server.should_exit = True
    await serving

asyncio.run(asyncio.wait_for(serve(), 20))
"""


@pytest.mark.slow
def test_import_patches_no_third_party():
    """No monkey-patch: each attribute of what we build on is the same object before and after."""
    run_python(
        f"""
import asyncio, logging, signal, threading
import anyio, httptools, httpx, msgspec, rich.console, typer
import starlette.applications, starlette.requests, starlette.responses, starlette.routing
import uvicorn, uvicorn.config, uvicorn.main, uvicorn.server
import uvicorn.protocols.http.flow_control, uvicorn.protocols.http.httptools_impl
import uvicorn.protocols.http.h11_impl

watched = [
    asyncio, asyncio.base_events, asyncio.BaseEventLoop, asyncio.selector_events, asyncio.Queue,
    logging, logging.Logger, signal, threading, threading.Thread,
    anyio, httptools, httpx, httpx.Client, httpx.AsyncClient, httpx.Response, msgspec,
    rich.console.Console, typer,
    starlette.applications.Starlette, starlette.requests.Request, starlette.requests.HTTPConnection,
    starlette.responses, starlette.responses.Response, starlette.responses.StreamingResponse,
    starlette.routing, starlette.routing.Route, starlette.routing.Router,
    uvicorn, uvicorn.config, uvicorn.main, uvicorn.server, uvicorn.Server, uvicorn.Config,
    uvicorn.protocols.http.flow_control, uvicorn.protocols.http.flow_control.FlowControl,
    uvicorn.protocols.http.httptools_impl,
    uvicorn.protocols.http.httptools_impl.HttpToolsProtocol,
    uvicorn.protocols.http.httptools_impl.RequestResponseCycle,
    uvicorn.protocols.http.h11_impl.H11Protocol,
]
handle_exit = uvicorn.Server.handle_exit
before = [dict(vars(thing)) for thing in watched]
handlers = {{number: signal.getsignal(number) for number in signal.valid_signals()}}

import importlib
for name in {MODULES!r}:
    importlib.import_module(name)
{SERVE}
assert uvicorn.Server.handle_exit is handle_exit
assert {{number: signal.getsignal(number) for number in signal.valid_signals()}} == handlers
assert threading.active_count() == 1, threading.enumerate()
for thing, then in zip(watched, before, strict=True):
    now = vars(thing)
    for name, value in then.items():
        assert now.get(name) is value, f"{{thing}}.{{name}} was replaced"
    # A module gains its submodules as they are imported; a class gains nothing.
    if isinstance(thing, type):
        grown = set(now) - set(then) - {{"__abstractmethods__", "_abc_impl"}}
        assert not grown, f"{{thing}} gained {{grown}}"
"""
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("missing", "wanted", "extra"),
    [
        ("httpx", "tidegate.client", "client"),
        ("starlette", "tidegate.stream", "server"),
        ("starlette", "tidegate.sessions", "server"),
        ("starlette", "tidegate.server", "server"),
        ("uvicorn", "tidegate.server", "server"),
    ],
)
def test_a_missing_extra_names_its_install_command(missing, wanted, extra):
    out = run_python(
        f"""
import sys
sys.modules[{missing!r}] = None  # as if it were not installed
try:
    import {wanted}
except ImportError as error:
    print(type(error).__name__, error.extra)
    print(error)
"""
    )
    kind, message = out.splitlines()
    assert kind == f"MissingExtra {extra}"
    assert f"pip install 'tidegate[{extra}]'" in message


@pytest.mark.slow
def test_testing_helpers_need_no_extras():
    """Only the broker contract depends on the gateway."""
    out = run_python(
        """
import sys
for missing in ("anyio", "httpx", "prometheus_client", "pydantic", "starlette", "uvicorn"):
    sys.modules[missing] = None  # as if it were not installed
import asyncio
import tidegate.testing
from tidegate.events import RawEvent

async def main():
    async with tidegate.testing.RecordingBus() as bus:
        bus.subscribe("a", print)
        await bus.publish(RawEvent("a", "handled"))

asyncio.run(main())
for name in tidegate.testing.__all__:
    try:
        getattr(tidegate.testing, name)
    except ImportError as error:
        print(name, error.extra)
"""
    )
    assert out.splitlines() == ["handled", "check_broker server"]
