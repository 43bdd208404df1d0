"""Reading standard input incrementally, from a pipe, a file or the null device."""

import asyncio
import os

import pytest

from tidegate.cli.publishing.records import Readable


@pytest.fixture
def pipe():
    read, write = os.pipe()
    yield read, write
    for descriptor in (read, write):
        try:
            os.close(descriptor)
        except OSError:
            continue


async def test_pipe_returns_data_then_eof(pipe):
    source = Readable(pipe[0])
    os.write(pipe[1], b"one\ntw")
    assert await source.read() == b"one\ntw"
    reading = asyncio.create_task(source.read())
    await asyncio.sleep(0)
    os.write(pipe[1], b"o\n")
    async with asyncio.timeout(20):
        assert await reading == b"o\n"
    os.close(pipe[1])
    assert await source.read() == b""
    assert await source.read() == b""


async def test_a_cancelled_read_loses_nothing(pipe):
    source = Readable(pipe[0])
    reading = asyncio.create_task(source.read())
    await asyncio.sleep(0)
    os.write(pipe[1], b"kept")
    reading.cancel()
    with pytest.raises(asyncio.CancelledError):
        await reading
    assert await source.read() == b"kept"


@pytest.mark.parametrize("contents", [b"", b"one\n"])
async def test_a_regular_file_is_read_without_waiting(tmp_path, monkeypatch, contents):
    # Like kqueue at the end of a file, accept the descriptor and never report it.
    monkeypatch.setattr(asyncio.get_running_loop(), "add_reader", lambda *_: None)
    path = tmp_path / "events"
    path.write_bytes(contents)
    with path.open("rb") as file:
        source = Readable(file.fileno())
        async with asyncio.timeout(20):
            assert await source.read() == contents
            assert await source.read() == b""


async def test_null_device_returns_eof():
    descriptor = os.open(os.devnull, os.O_RDONLY)
    assert await Readable(descriptor).read() == b""
    os.close(descriptor)
