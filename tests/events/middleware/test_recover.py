"""The recover middleware wraps a handler's exception in `HandlerCrashed`."""

import asyncio

import pytest

from tests.events.middleware.support import DELIVERY
from tidegate.errors import HandlerCrashed
from tidegate.events.middleware import Recover


@pytest.mark.parametrize(
    ("raised", "problem"),
    [
        (ValueError("no"), "ValueError: no"),
        (SystemExit(), "SystemExit"),
        (asyncio.CancelledError(), "CancelledError"),
    ],
)
async def test_exception_becomes_handler_crashed(raised, problem):
    async def handle(_):
        raise raised

    with pytest.raises(HandlerCrashed) as caught:
        await Recover().around_handle(DELIVERY, handle)
    assert caught.value.__cause__ is raised
    assert str(caught.value) == f"handler h failed on user.created: {problem}"


async def test_handler_crashed_is_not_rewrapped():
    crash = HandlerCrashed("a", "b", "c")

    async def handle(_):
        raise crash

    with pytest.raises(HandlerCrashed) as caught:
        await Recover().around_handle(DELIVERY, handle)
    assert caught.value is crash


async def test_a_cancellation_from_outside_passes():
    async def handle(_):
        await asyncio.sleep(3600)

    task = asyncio.create_task(Recover().around_handle(DELIVERY, handle))
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
