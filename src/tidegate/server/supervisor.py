"""The parent process of ``serve --workers``: starts, replaces and stops the workers."""

from __future__ import annotations

import asyncio
import logging
import mmap
import multiprocessing
import signal
import time
from contextlib import suppress
from multiprocessing.connection import wait
from typing import TYPE_CHECKING, Final

from tidegate._internal.clock import monotonic
from tidegate.errors import ServeError, TidegateError

if TYPE_CHECKING:
    from collections.abc import Callable
    from multiprocessing.connection import Connection

    RunWorker = Callable[[int, Callable[[], object]], int]


_log = logging.getLogger("tidegate.server")

_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
_POLL_SECONDS: Final = 0.1
_START_SECONDS: Final = 60.0
_HUNG_SECONDS: Final = 20.0
_BEAT_SECONDS: Final = 2.0
_RESTART_SECONDS: Final = 2.0
"""The minimum time between two starts of one worker, which limits a crash loop."""


class Supervisor:
    """Keeps `count` forked workers running until SIGTERM or SIGINT. Needs the main thread.

    Args:
        run_worker: runs in each child and returns its exit status. It receives the worker's index
            and a function to call in its event loop once it accepts connections. A worker is
            replaced if that loop then stops running.
        count: the number of workers.
        stop_seconds: how long workers may drain before they are killed.
        wait_seconds: how long they may wait for a backend, on top of the time for starting.
    """

    def __init__(
        self, run_worker: RunWorker, count: int, *, stop_seconds: float, wait_seconds: float = 0.0
    ) -> None:
        self._start_seconds = _START_SECONDS + wait_seconds
        self._run_worker = run_worker
        self._count = count
        self._stop_seconds = stop_seconds
        self._workers: list[_Worker] = []
        self._signals = 0

    def run(self, on_ready: Callable[[], object]) -> None:
        """Start the workers, call `on_ready` when all serve, and return when all have stopped.

        Raises:
            TidegateError: a worker failed during the first start. Later failures are retried.
        """
        previous = {number: signal.signal(number, self._on_signal) for number in _SIGNALS}
        try:
            for index in range(self._count):
                self._workers.append(_Worker(self._run_worker, index))
            self._supervise(on_ready)
        finally:
            self._stop()
            for number, handler in previous.items():
                signal.signal(number, handler)

    def _on_signal(self, *_: object) -> None:
        self._signals += 1

    def _supervise(self, on_ready: Callable[[], object]) -> None:
        serving = False
        while not self._signals:
            for index, worker in enumerate(self._workers):
                failure = worker.poll(self._start_seconds)
                if failure is None or self._signals:
                    continue
                if not serving:
                    raise failure
                if monotonic() >= worker.started_at + _RESTART_SECONDS:
                    _log.error("restarting worker %d: %s", index, failure)
                    self._restart(index)
            if not serving and all(worker.ready for worker in self._workers):
                serving = True
                on_ready()
            time.sleep(_POLL_SECONDS)

    def _restart(self, index: int) -> None:
        dead = self._workers[index]
        try:
            self._workers[index] = _Worker(self._run_worker, index)
        except ServeError as error:  # out of memory or processes; the other workers keep serving
            dead.failure, dead.started_at = error, monotonic()
        else:
            dead.close()

    def _stop(self) -> None:
        for worker in self._workers:
            worker.process.terminate()
        deadline = monotonic() + self._stop_seconds
        while alive := [
            worker.process.sentinel for worker in self._workers if worker.process.is_alive()
        ]:
            if self._signals > 1 or monotonic() >= deadline:
                _log.warning("killing %d workers that have not finished draining", len(alive))
                break
            wait(alive, _POLL_SECONDS)
        for worker in self._workers:
            worker.close()


class _Worker:
    """A child process, and the pipe on which it reports readiness or a startup error."""

    def __init__(self, run: RunWorker, index: int) -> None:
        self.ready = False
        self.failure: TidegateError | None = None
        self.started_at = monotonic()
        self._silent_polls = 0
        context = multiprocessing.get_context("fork")
        # Blocked until the child has dropped the supervisor's handlers, which would swallow them.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        try:
            self._pulse = mmap.mmap(-1, 1)  # unlike a pipe, it can never block the worker
            self._reports, sender = context.Pipe(duplex=False)
            with sender:
                self.process = context.Process(
                    target=_run_child, args=(run, index, sender, self._pulse)
                )
                self.process.start()
        except OSError as error:
            raise ServeError(f"cannot fork worker {index}: {error}; lower --workers") from None
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def poll(self, start_seconds: float) -> TidegateError | None:
        """Update `ready`, and return the cause if the process has exited."""
        code = self.process.exitcode
        with suppress(EOFError):
            while self._reports.poll():
                self.failure = self._reports.recv()
                self.ready = self.failure is None
        name = f"worker process {self.process.pid}"
        if code is not None:
            cause = f"was killed by signal {-code}" if code < 0 else f"exited with status {code}"
            return self.failure or ServeError(f"{name} {cause}")
        if not self.ready and monotonic() > self.started_at + start_seconds:
            self.failure = ServeError(f"{name} did not start within {start_seconds:g} s")
            self.process.kill()
        # Polls are counted, not seconds, so that resuming a paused container kills no worker.
        self._silent_polls += 1
        if self._pulse[0] or not self.ready:
            self._pulse[0] = self._silent_polls = 0
        elif self._silent_polls * _POLL_SECONDS > _HUNG_SECONDS:
            self.failure = ServeError(f"{name} did not respond for {_HUNG_SECONDS:g} s")
            self.process.kill()
        return None

    def close(self) -> None:
        self.process.kill()
        self.process.join(1)
        self._reports.close()
        self._pulse.close()


def _run_child(run: RunWorker, index: int, reports: Connection, pulse: mmap.mmap) -> None:
    def beat() -> None:
        pulse[0] = 1
        asyncio.get_running_loop().call_later(_BEAT_SECONDS, beat)

    def on_started() -> None:
        beat()
        reports.send(None)

    for number in _SIGNALS:
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
    try:
        status = run(index, on_started)
    except TidegateError as error:
        reports.send(error)
        status = 1
    raise SystemExit(status)
