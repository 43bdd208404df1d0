"""The order of middlewares, their validation, and skipping the hooks that they do not define."""

import re

import pytest

from tests.events.middleware.support import DELIVERY
from tests.events.support import frame
from tidegate.events import Middleware
from tidegate.events.middleware.base import (
    check_hooks,
    handle_through,
    in_order,
    overriding,
    send_through,
)


class Noted(Middleware):
    def __init__(self, name, notes, order=0):
        self.name, self.notes, self.order = name, notes, order

    async def around_send(self, transport, frames, send):
        self.notes.append(f"{self.name} before {transport}")
        answers = await send([*frames[1:], *frames[:1]])
        self.notes.append(f"{self.name} after")
        return answers

    async def around_handle(self, delivery, handle):
        self.notes.append(self.name)
        await handle(delivery)


def test_middlewares_sort_stably_by_order():
    given = [Noted(name, [], order) for name, order in (("c", 5), ("a", -1), ("d", 5), ("b", 0))]
    assert [middleware.name for middleware in in_order(given)] == ["a", "b", "c", "d"]


async def test_the_outermost_middleware_sees_a_publish_first_and_may_change_it():
    notes, published = [], []

    async def publish(frames):
        published.extend(frames)
        return [None] * len(frames)

    chain = [Middleware(), Noted("a", notes), Noted("b", notes)]
    frames = [frame(number) for number in range(3)]
    assert await send_through(chain, "memory", publish)(frames) == [None] * 3
    assert published == [frames[2], *frames[:2]]
    assert notes == ["a before memory", "b before memory", "b after", "a after"]


async def test_the_outermost_middleware_sees_a_delivery_first():
    notes = []

    async def handle(delivery):
        notes.append(delivery.handler)

    await handle_through([Noted("a", notes), Middleware(), Noted("b", notes)], handle)(DELIVERY)
    assert notes == ["a", "b", "h"]


async def test_default_hooks_are_skipped_and_transparent():
    async def send(frames):
        return frames

    seen = []

    async def handle(delivery):
        seen.append(delivery)

    plain = Middleware()
    for hook in ("prepare", "around_send", "around_handle"):
        assert overriding([plain], hook) == []
    assert plain.prepare(DELIVERY.envelope) is DELIVERY.envelope
    assert await plain.around_send("memory", (1,), send) == (1,)
    await plain.around_handle(DELIVERY, handle)
    assert seen == [DELIVERY]


async def test_duck_typed_middleware_works():
    class Alone:
        order = 1

        async def around_handle(self, delivery, handle):
            raise KeyError

    async def handle(_):
        pass

    check_hooks(Alone())
    with pytest.raises(KeyError):
        await handle_through([Alone()], handle)(DELIVERY)


def test_object_without_hooks_is_rejected():
    with pytest.raises(TypeError, match="is not a middleware: it has none of prepare, around_send"):
        check_hooks(print)


def a_middleware(hook, function):
    return type("Wrong", (Middleware,), {hook: function})()


async def waits(self, *_):
    pass


def yields(self, *_):
    yield


async def waits_and_yields(self, *_):
    yield


@pytest.mark.parametrize(
    ("hook", "function"),
    [
        ("prepare", waits),
        ("prepare", yields),
        ("prepare", waits_and_yields),
        ("around_send", yields),
        ("around_send", waits_and_yields),
        ("around_handle", yields),
        ("around_handle", waits_and_yields),
    ],
)
def test_wrong_kind_of_hook_is_rejected(hook, function):
    with pytest.raises(TypeError, match=rf"^Wrong\.{hook} "):
        check_hooks(a_middleware(hook, function))


@pytest.mark.parametrize(
    ("function", "returned"),
    [
        (waits, "None"),
        (lambda *_: None, "did not return an awaitable"),
        (lambda *_: [None], "did not return an awaitable"),
        (lambda self, transport, frames, send: send(frames[1:]), "[]"),
        (lambda self, transport, frames, send: only(frames, send), "1"),
    ],
)
async def test_wrong_send_result_names_the_middleware(function, returned):
    async def publish(frames):
        return [None] * len(frames)

    chain = [Noted("outer", []), a_middleware("around_send", function), Noted("inner", [])]
    # The outer one gives frames on, and is not to blame.
    with pytest.raises(TypeError, match=rf"^Wrong\.around_send .*{re.escape(returned)}"):
        await send_through(chain, "memory", publish)([frame(1)])


async def only(frames, send):
    return len(await send())


async def test_send_results_survive_a_missing_return():
    async def publish(frames):
        return answers

    async def forgets(self, transport, frames, send):
        await send()

    answers = [None, KeyError()]
    chain = [a_middleware("around_send", forgets)]
    assert await send_through(chain, "memory", publish)([frame(1), frame(2)]) is answers


async def test_order_is_optional_and_instance_hooks_work():
    class Alone:
        pass

    async def around_handle(delivery, handle):
        seen.append(delivery)
        await handle(delivery)

    async def handle(delivery):
        seen.append("handled")

    seen, alone, plain = [], Alone(), Middleware()
    alone.around_handle = plain.around_handle = around_handle
    assert in_order([Noted("b", [], 1), alone])[0] is alone
    await handle_through([alone, plain], handle)(DELIVERY)
    assert seen == [DELIVERY, DELIVERY, "handled"]
    plain.prepare = waits
    with pytest.raises(TypeError, match="make it a plain def"):
        check_hooks(plain)


async def test_plain_around_handle_must_return_awaitable():
    async def handle(delivery):
        seen.append(delivery)

    seen = []
    plain = a_middleware("around_handle", lambda self, delivery, handle: handle(delivery))
    await handle_through([plain], handle)(DELIVERY)
    assert seen == [DELIVERY]
    forgetful = a_middleware("around_handle", lambda *_: None)
    with pytest.raises(TypeError, match=r"^Wrong\.around_handle did not return an awaitable"):
        await handle_through([forgetful], handle)(DELIVERY)
