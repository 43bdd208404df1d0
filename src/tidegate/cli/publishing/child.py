"""The subprocess of ``tidegate pipe``, and the echo of its output."""

from __future__ import annotations

import asyncio
import contextlib
import os
import queue
import select
import signal
import struct
import subprocess
import sys
import threading
from typing import TYPE_CHECKING, Self, cast

if sys.platform != "win32":
    import fcntl
    import termios

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from types import TracebackType


_MAX_WAITING_BYTES = 256 * 1024


class Child:
    """Async context manager that runs a command in its own process group, without a shell.

    If the command is still running on exit, its group receives SIGTERM, then SIGKILL. Use it from
    one event loop.

    Args:
        command: the program and its arguments.
        on_output: called with the descriptor (1 or 2) and the bytes read; must not block.
        stdin: a file descriptor or ``subprocess.DEVNULL``.
        kill_after: seconds to wait after each signal.
    """

    def __init__(
        self,
        command: Sequence[str],
        on_output: Callable[[int, bytes], None],
        *,
        stdin: int = subprocess.DEVNULL,
        kill_after: float = 5.0,
    ) -> None:
        self._command = command
        self._on_output = on_output
        self._stdin = stdin
        self._kill_after = kill_after
        self._transport: asyncio.SubprocessTransport | None = None
        self._open = {1, 2}
        self._paused = False
        self._read = 0
        self._remaining = {1: 0, 2: 0}
        self._exited = asyncio.Event()
        self._changed = asyncio.Event()

    async def __aenter__(self) -> Self:
        """Start the command. Raises `OSError` if it cannot be executed."""
        await asyncio.get_running_loop().subprocess_exec(
            lambda: _Protocol(self),
            *self._command,
            stdin=self._stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            process_group=0,
        )
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            self.resume()
            for number in (signal.SIGTERM, signal.SIGKILL):
                if not self._exited.is_set():
                    self.send_signal(number)
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(self._kill_after):
                            await self._exited.wait()
        finally:
            self._started().close()  # kills the process if it is still running

    @property
    def exited(self) -> bool:
        """Whether the command has exited. Its descendants may still be running."""
        return self._exited.is_set()

    @property
    def paused(self) -> bool:
        """Whether reading the output is paused."""
        return self._paused

    def pause(self) -> None:
        """Stop reading the output: the command blocks when the pipe is full."""
        self._set_paused(True)

    def resume(self) -> None:
        """Resume reading the output."""
        self._set_paused(False)

    def send_signal(self, number: int) -> None:
        """Signal the process group, if it still exists."""
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self._started().get_pid(), number)

    async def wait(self) -> int:
        """Return the exit status, or -N after signal N. The pipes may still be open."""
        await self._exited.wait()
        return cast("int", self._started().get_returncode())

    async def drain(self, silence_timeout: float, grace: float) -> bool:
        """Read the remaining output after `wait`, and return whether it reached EOF.

        The command's own output is always read in full, however long reading is paused. Descendants
        may keep the pipes open; they are abandoned after `silence_timeout` seconds of silence while
        reading, or `grace` seconds in total. Safe to cancel and call again.
        """
        clock = asyncio.get_running_loop().time
        end = clock() + grace
        # All of the command's own remaining output is already in the pipes.
        self._remaining = {number: self._unread(number) for number in (1, 2)}
        while self._open:
            left = end - clock()
            pending = any(self._remaining[number] > 0 for number in self._open)
            held = pending and self._paused
            if not pending and left <= 0:
                return False
            before = self._read
            self._changed.clear()
            if held:
                timeout = None  # nothing is read until the publisher catches up
            elif pending:
                timeout = silence_timeout
            else:
                timeout = min(silence_timeout, left)
            try:
                async with asyncio.timeout(timeout):
                    await self._changed.wait()
            except TimeoutError:
                if self._read == before and not self._paused:
                    return False
            if held:
                end = clock() + grace
        return True

    def _unread(self, number: int) -> int:
        pipe = self._started().get_pipe_transport(number)
        file = None if pipe is None else pipe.get_extra_info("pipe")
        if file is None or file.closed:
            return 0
        (count,) = struct.unpack("i", fcntl.ioctl(file, termios.FIONREAD, bytes(4)))
        return cast("int", count)

    def _set_paused(self, paused: bool) -> None:
        if self._paused == paused:
            return
        self._paused = paused
        for number in self._open:
            pipe = self._started().get_pipe_transport(number)
            if isinstance(pipe, asyncio.ReadTransport):
                pipe.pause_reading() if paused else pipe.resume_reading()
        self._changed.set()

    def _started(self) -> asyncio.SubprocessTransport:
        if self._transport is None:
            raise AssertionError("the command was not started")
        return self._transport

    def _on_data(self, number: int, data: bytes) -> None:
        self._read += len(data)
        self._remaining[number] -= len(data)
        self._changed.set()
        self._on_output(number, data)

    def _ended(self, number: int) -> None:
        self._open.discard(number)
        self._changed.set()


class _Protocol(asyncio.SubprocessProtocol):
    def __init__(self, child: Child) -> None:
        self._child = child

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._child._transport = cast("asyncio.SubprocessTransport", transport)  # noqa: SLF001

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        self._child._on_data(fd, data)  # noqa: SLF001

    def pipe_connection_lost(self, fd: int, exc: Exception | None) -> None:  # noqa: ARG002
        self._child._ended(fd)  # noqa: SLF001

    def process_exited(self) -> None:
        self._child._exited.set()  # noqa: SLF001


class Echo:
    """Copies output in order from a thread, so a full pipe cannot block the event loop.

    A descriptor is dropped after a write error. A broken pipe is ignored; other errors are stored
    in `problem`. The thread is a daemon, so a stalled reader cannot keep the process alive. Create
    and use the object in one running event loop.

    Args:
        on_room: called when ``full`` may have become false.
        descriptors: the destinations for stdout and stderr.
        max_bytes: pending bytes at which `full` becomes true.
    """

    def __init__(
        self,
        on_room: Callable[[], None],
        *,
        descriptors: tuple[int, int] = (1, 2),
        max_bytes: int = _MAX_WAITING_BYTES,
    ) -> None:
        self._on_room = on_room
        self._descriptors: dict[int, int] = {1: descriptors[0], 2: descriptors[1]}
        self._max_bytes = max_bytes
        self._waiting = 0
        self._problem: OSError | None = None
        self._idle = asyncio.Event()
        self._idle.set()
        self._loop = asyncio.get_running_loop()
        # Bounded because the caller pauses while `full` is true.
        self._work: queue.SimpleQueue[tuple[int, bytes] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="tidegate-echo", daemon=True)
        self._thread.start()

    @property
    def full(self) -> bool:
        """Whether the producer should pause."""
        return self._waiting >= self._max_bytes

    @property
    def problem(self) -> OSError | None:
        """The write error, if any. Check it after `drain`."""
        return self._problem

    def write(self, number: int, data: bytes) -> None:
        """Queue output for descriptor 1 or 2 without blocking."""
        self._waiting += len(data)
        self._idle.clear()
        self._work.put((number, data))

    async def drain(self) -> None:
        """Wait until everything is written. Cancelling does not stop the writes."""
        await self._idle.wait()

    def close(self) -> None:
        """Ask the thread to exit after the pending writes, without waiting."""
        self._work.put(None)

    def join(self, seconds: float) -> bool:
        """Block until the thread exits after `close`. Return ``False`` on timeout."""
        self._thread.join(seconds)
        return not self._thread.is_alive()

    def _run(self) -> None:
        while (item := self._work.get()) is not None:
            number, data = item
            descriptor = self._descriptors.get(number)
            if descriptor is not None and (failure := _write_all(descriptor, data)) is not None:
                del self._descriptors[number]
                if not isinstance(failure, BrokenPipeError):
                    self._problem = failure
            try:
                self._loop.call_soon_threadsafe(self._wrote, len(data))
            except RuntimeError:
                return  # the loop is closed

    def _wrote(self, size: int) -> None:
        self._waiting -= size
        if self._waiting == 0:
            self._idle.set()
        self._on_room()


def _write_all(descriptor: int, data: bytes) -> OSError | None:
    view = memoryview(data)
    while view:
        try:
            view = view[os.write(descriptor, view) :]
        except BlockingIOError:
            # Another process sharing the descriptor, often a terminal, made it non-blocking.
            select.select([], [descriptor], [])
        except OSError as error:
            return error
    return None
