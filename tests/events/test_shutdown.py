"""Stopping several components within one deadline."""

import asyncio

import pytest

from tests.events.support import Undone
from tidegate.errors import ShutdownTimeout
from tidegate.events.publish.background import Background
from tidegate.events.shutdown import combine_errors, stop_all, stop_in_order
from tidegate.events.transports import Capabilities, MemoryTransport


class One:
    def __init__(self, name, error=None):
        self.name, self.error, self.given = name, error, None

    async def stop(self, timeout):  # noqa: ASYNC109
        self.given = timeout
        if self.error == "hang":
            await asyncio.sleep(3600)
        if self.error is not None:
            raise self.error


async def test_stop_all_continues_after_failures():
    error = ConnectionError()
    some = [One("a"), One("b", error), One("c", "hang"), One("d")]
    late, other = sorted(
        await stop_all(some, -1), key=lambda failure: type(failure) is not ShutdownTimeout
    )
    assert other is error
    assert late.handlers == ("c",)
    assert [part.given for part in some] == [0] * 4
    assert await stop_all([], 1) == []


@pytest.mark.parametrize(
    "error", [asyncio.CancelledError(), SystemError(), ExceptionGroup("", [OSError()])]
)
async def test_any_stop_exception_is_collected(error):
    (problem,) = await stop_all([One("a", error), One("b")], 1)
    assert problem is error or "the stop of a raised CancelledError" in str(problem)


async def test_relays_stop_first():
    class Transport(One):
        def __init__(self, name, **promises):
            super().__init__(name)
            self.capabilities = Capabilities(**promises)

        async def stop(self, timeout):  # noqa: ASYNC109
            ends.append(self.name)

    ends = []
    options = {"size": 1, "workers": 1, "timeout": 1}
    background = Background(lambda _: pytest.fail("published"), Undone(), **options)
    some = [Transport("a"), MemoryTransport(), Transport("relay", publish_only=True)]
    deadline = asyncio.get_running_loop().time() + 5
    assert await stop_in_order(background, some, deadline) == []
    assert ends == ["relay", "a"]


def test_errors_are_combined():
    late = [ShutdownTimeout(1, ["a", "b"]), ShutdownTimeout(1, ["b", "c"])]
    assert combine_errors([], 5) is None
    joined = combine_errors(late, 5)
    assert (joined.timeout, joined.handlers) == (5, ("a", "b", "c"))
    error = OSError()
    assert combine_errors([error], 5) is error
    assert combine_errors([error, *late], 5).exceptions[1] is error
