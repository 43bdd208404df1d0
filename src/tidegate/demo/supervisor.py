"""Runs the demo's nodes as child processes and restarts those that are killed."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import signal
import socket
import subprocess
import sys
from asyncio.subprocess import PIPE
from typing import TYPE_CHECKING, Final

import msgspec

from tidegate._internal.loop_signals import call_on_stop_signals
from tidegate.demo.orders import create_tables

if TYPE_CHECKING:
    from collections.abc import Callable


_START_TIMEOUT: Final = 120
_EXIT_TIMEOUT: Final = 5

KILL_SIGNAL: Final = 9
"""SIGKILL. Windows lacks the name, and its `os.kill` makes the number the exit status."""
_KILLED_STATUS: Final = KILL_SIGNAL if sys.platform == "win32" else -KILL_SIGNAL


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """What all nodes share. There is one node per port."""

    database: str
    broker: str | None
    """``None`` selects the default of `Live`."""
    ports: list[int]
    host: str = "127.0.0.1"
    schema: str | None = None
    run: str = msgspec.field(default_factory=lambda: secrets.token_hex(8))
    """Lets a page left open from an earlier demo notice that its orders are gone."""

    @property
    def nodes(self) -> list[str]:
        """The node names, in the order of ``ports``."""
        return [f"node-{index + 1}" for index in range(len(self.ports))]


def bind(host: str, port: int) -> socket.socket:
    """Reserve a port. Connections are refused until a node listens on the socket."""
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    try:
        if sys.platform != "win32":  # there, two servers could bind one port
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind((host, port))
    except OSError:
        sock.close()
        raise
    return sock


async def supervise(settings: Settings, url: str, report: Callable[[str], None]) -> None:
    """Run the nodes until SIGINT, SIGTERM or SIGHUP. Reports ``url`` once all are ready.

    Raises:
        ChildProcessError: a node failed to start or exited by itself.
    """
    stop = asyncio.Event()
    call_on_stop_signals(stop.set)
    if sys.platform != "win32":
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, stop.set)
    await create_tables(settings.database, settings.schema)
    starting = set(settings.nodes)

    def announce(name: str) -> None:
        if starting == {name}:
            report(f"Tidegate demo: {url}\nPress Ctrl-C to stop it and delete its data.")
        starting.discard(name)

    async def keep_running(name: str, port: int) -> None:
        while (status := await _run_node(settings, name, port, announce)) == _KILLED_STATUS:
            report(f"{name} was killed with SIGKILL. Restarting it.")
        raise ChildProcessError(f"The demo's {name} exited with status {status}.")

    jobs = [stop.wait(), *map(keep_running, settings.nodes, settings.ports, strict=False)]
    tasks = [asyncio.create_task(job) for job in jobs]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        done.pop().result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _start_node(name: str, host: str, port: int) -> asyncio.subprocess.Process:
    """Start a node in its own process group, so that Ctrl-C goes to the supervisor only."""
    command = [sys.executable, "-P", "-m", "tidegate.demo.node", name]
    if sys.platform == "win32":  # it cannot pass a descriptor, so the node binds the port
        return await asyncio.create_subprocess_exec(
            *command, stdin=PIPE, stdout=PIPE, creationflags=subprocess.CREATE_NEW_PROCESS_GROUP
        )
    with bind(host, port) as sock:
        command.append(str(sock.fileno()))
        return await asyncio.create_subprocess_exec(
            *command, stdin=PIPE, stdout=PIPE, pass_fds=[sock.fileno()], start_new_session=True
        )


async def _run_node(
    settings: Settings, name: str, port: int, on_ready: Callable[[str], None]
) -> int:
    process = await _start_node(name, settings.host, port)
    assert process.stdin is not None  # noqa: S101
    assert process.stdout is not None  # noqa: S101
    try:
        process.stdin.write(msgspec.json.encode(settings) + b"\n")
        async with asyncio.timeout(_START_TIMEOUT):
            if await process.stdout.readline():
                on_ready(name)
        return await process.wait()
    except TimeoutError:
        raise ChildProcessError(f"{name} did not start within {_START_TIMEOUT} s.") from None
    finally:
        if sys.platform == "win32":
            # In a virtual environment, the process is a launcher. The node would briefly outlive
            # a kill, and its open files could not be deleted. So ask the node to exit.
            process.stdin.close()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(process.wait(), _EXIT_TIMEOUT)
        with contextlib.suppress(ProcessLookupError):
            process.kill()  # its data is about to be deleted
        await process.wait()
