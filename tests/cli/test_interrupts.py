"""Ctrl-C during a command's coroutine."""

import asyncio
import signal

import pytest

from tidegate.cli.interrupts import run_command


def test_ctrl_c_does_not_break_the_callback_that_it_interrupts(caplog):
    def complete(future):
        signal.raise_signal(signal.SIGINT)
        future.set_result(None)

    async def work():
        future = asyncio.Future()
        asyncio.get_running_loop().call_soon(complete, future)
        await future
        await asyncio.sleep(60)

    with pytest.raises(KeyboardInterrupt):
        run_command(work())
    assert caplog.text == ""
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


def test_a_second_ctrl_c_interrupts_a_blocked_loop():
    async def work():
        signal.raise_signal(signal.SIGINT)
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGINT)
        await asyncio.sleep(60)

    with pytest.raises(KeyboardInterrupt):
        run_command(work())
