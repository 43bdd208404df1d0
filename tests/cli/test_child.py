"""Child processes: streaming their output, their exit, and signals."""

import asyncio
import os
import signal
import sys

import pytest

from tests.cli.commands import eventually, gone
from tidegate.cli.publishing.child import Child


def python(source):
    return [sys.executable, "-u", "-c", source]


def shell(script):
    return ["/bin/sh", "-c", script]


class Output:
    def __init__(self):
        self.data = {1: bytearray(), 2: bytearray()}
        self.changed = asyncio.Event()

    def __call__(self, number, data):
        self.data[number] += data
        self.changed.set()

    async def has(self, text, number=1):
        async with asyncio.timeout(20):
            while text not in self.data[number]:
                self.changed.clear()
                await self.changed.wait()


async def end_of(child, silence_timeout=10.0, grace=20.0):
    async with asyncio.timeout(30):
        code = await child.wait()
        return code, await child.drain(silence_timeout, grace)


async def until_gone(pid):
    await eventually(lambda: gone(pid))


async def test_arguments_bypass_the_shell():
    output = Output()
    async with Child(["/bin/echo", "$HOME", "a b", "*"], output) as child:
        await end_of(child)
    assert output.data[1] == b"$HOME a b *\n"


async def test_signal_after_exit_is_ignored():
    async with Child(["/bin/true"], Output()) as child:
        await end_of(child)
        assert child.exited
        child.send_signal(signal.SIGTERM)


async def test_unread_output_blocks_the_child():
    output = Output()
    counted = python(
        "import os, sys\n"
        "for n in range(100):\n"
        "    os.write(1, bytes(65536))\n"
        "    os.write(2, b'.')\n"
    )
    async with Child(counted, output) as child:
        child.pause()
        child.pause()
        assert child.paused
        # A pipe holds less than what the command writes, so it cannot end.
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.3):
                await child.wait()
        assert len(output.data[1]) < 100 * 65536
        child.resume()
        assert await end_of(child) == (0, True)
    assert output.data == {1: bytes(100 * 65536), 2: b"." * 100}


async def test_buffered_output_is_read_after_exit():
    output = Output()
    stdin, go = os.pipe()
    async with Child(shell("read go; echo late"), output, stdin=stdin) as child:
        os.close(stdin)
        child.pause()
        os.write(go, b"go\n")
        os.close(go)
        async with asyncio.timeout(20):
            await child.wait()
        draining = asyncio.create_task(child.drain(0.05, 0.05))
        # Longer than both its times: while nothing is read, silence means nothing.
        done, _ = await asyncio.wait([draining], timeout=0.3)
        assert not done
        child.resume()
        async with asyncio.timeout(20):
            assert await draining is True
    assert output.data[1] == b"late\n"


async def test_silent_orphan_does_not_block_drain():
    output = Output()
    async with Child(shell("sleep 1000 & echo $!"), output) as child:
        assert await end_of(child, silence_timeout=0.1) == (0, False)
        child.send_signal(signal.SIGKILL)
    await until_gone(int(output.data[1]))


TALKER = python(
    "import os, subprocess, sys\n"
    'talk = \'import os, time\\nos.write(2, b".")\\n'
    'while True: os.write(1, b"y" * 1000); time.sleep(0.001)\'\n'
    "talker = subprocess.Popen([sys.executable, '-c', talk], start_new_session=True)\n"
    "print(talker.pid, file=sys.stderr)\n"
)
"""Leaves a process behind, in a group of its own, that writes until it cannot."""


@pytest.fixture
async def talker():
    """An `Output` whose child process is killed at teardown if it still runs."""
    output = Output()
    yield output
    pid = int(output.data[2].replace(b".", b""))
    if not gone(pid):
        os.kill(pid, signal.SIGKILL)


async def test_noisy_orphan_does_not_block_drain(talker):
    async with Child(TALKER, talker) as child:
        assert await end_of(child, silence_timeout=2.0, grace=0.5) == (0, False)
    # With nobody at the other end of its pipe it could not go on.
    await until_gone(int(talker.data[2].replace(b".", b"")))


async def test_drain_gives_up_on_orphan_while_paused(talker):
    chunks = []
    draining = None

    def output(number, data):
        talker(number, data)
        if draining is not None and number == 1:
            chunks.append(data)
            if len(chunks) == 2:  # one read takes all that a pipe holds
                child.pause()

    async with Child(TALKER, output) as child:
        await talker.has(b".", 2)
        await talker.has(b"\n", 2)
        await asyncio.wait_for(child.wait(), 20)
        draining = asyncio.create_task(child.drain(20.0, 0.5))
        assert await asyncio.wait_for(draining, 20) is False
        assert child.paused


async def test_drain_can_be_cancelled(talker):
    async with Child(TALKER, talker) as child:
        await asyncio.wait_for(child.wait(), 20)
        draining = asyncio.create_task(child.drain(1000.0, 1000.0))
        await talker.has(b"y")
        await talker.has(b"\n", 2)
        draining.cancel()
        with pytest.raises(asyncio.CancelledError):
            await draining


async def test_exit_terminates_the_process_group():
    output = Output()
    async with Child(shell("sleep 1000 & echo $! $$; wait"), output) as child:
        child.pause()
        child.resume()
        await output.has(b"\n")
    for pid in output.data[1].split():
        await until_gone(int(pid))


async def test_exit_kills_child_that_ignores_sigterm():
    output = Output()
    stubborn = python(
        "import os, signal, time\n"
        "signal.signal(signal.SIGTERM, signal.SIG_IGN)\n"
        "print(os.getpid())\n"
        "time.sleep(1000)\n"
    )
    async with Child(stubborn, output, kill_after=0.2):
        await output.has(b"\n")
    await until_gone(int(output.data[1]))


def test_signal_before_start_raises():
    with pytest.raises(AssertionError, match="not started"):
        Child(["/bin/true"], lambda number, data: None).send_signal(15)
