"""Lets signals reach the main thread's event loop, on Windows too."""

from __future__ import annotations

import asyncio
import signal
import sys
import threading
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable


def create_background_loop() -> asyncio.AbstractEventLoop:
    """Create an event loop that another thread will run and close.

    If the main thread creates Windows' default loop, that loop takes over the signal wakeups.
    Ctrl-C would no longer wake the main thread's own loop, and would later hit a closed socket.
    """
    is_main_thread = threading.current_thread() is threading.main_thread()
    if is_main_thread and sys.platform == "win32":
        previous = signal.set_wakeup_fd(-1)
        try:
            return asyncio.new_event_loop()
        finally:
            signal.set_wakeup_fd(previous)
    return asyncio.new_event_loop()


def call_on_stop_signals(callback: Callable[[], object]) -> None:
    """Call ``callback`` in the running loop at each SIGINT or SIGTERM, until the loop closes."""
    loop = asyncio.get_running_loop()

    def forward(*_: object) -> None:
        if loop.is_closed():
            raise KeyboardInterrupt
        loop.call_soon_threadsafe(callback)

    for number in (signal.SIGINT, signal.SIGTERM):
        if sys.platform == "win32":  # its loops have no signal handlers
            signal.signal(number, forward)
        else:
            loop.add_signal_handler(number, callback)
