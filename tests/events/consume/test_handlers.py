"""Supported handler signatures, and how handlers are called."""

import threading
from functools import partial
from typing import Annotated, Optional
from unittest.mock import AsyncMock, Mock

import pytest

from tests.events.support import UserCreated, frame
from tidegate.errors import InvalidConfig
from tidegate.events import Envelope
from tidegate.events.consume.handlers import build_caller, name_of
from tidegate.events.consume.threads import DaemonThreads

ENVELOPE = frame("event").envelope


async def event_only(event):
    return event


async def envelope_only(envelope: Envelope):
    return envelope


async def both(event, envelope: Envelope):
    return event, envelope


async def swapped(envelope: Envelope, event: UserCreated):
    return event, envelope


async def optional_envelope(event, envelope: Envelope | None = None):
    return event, envelope


async def typed_envelope(event, envelope: Envelope[UserCreated]):
    return event, envelope


async def typed_as_text(event: Unknown, envelope: Envelope[UserCreated]):  # noqa: F821
    return event, envelope


async def list_of_envelopes(event: list[Envelope]):
    return event


async def by_name(event, *, envelope: Envelope):
    return event, envelope


async def after_a_default(event, limit=3, envelope: Envelope = None):
    return event, envelope


async def only_a_type_checker_knows(event: Unknown, envelope: Envelope):  # noqa: F821
    return event, envelope


async def transaction_if_there_is_one(event, tx=None):
    return event


async def event_called_tx(tx: UserCreated):
    return tx


async def event_called_tx_or_none(envelope: Envelope, tx: UserCreated | None = None):
    return tx, envelope


async def event_called_tx_with_a_note(tx: Annotated[UserCreated, "a note"]):
    return tx


async def event_called_tx_of_a_class_that_is_elsewhere(tx: UserCreated, other: Unknown = 1):  # noqa: F821
    return tx


async def anything(*arguments, **more):
    return arguments[0]


async def nothing():
    return "called"


class Service:
    async def handle(self, event, envelope: Envelope):
        return event, envelope

    async def __call__(self, event):
        return event


BOTH = ("event", ENVELOPE)


@pytest.mark.parametrize(
    ("handler", "expected"),
    [
        (event_only, "event"),
        (envelope_only, ENVELOPE),
        (both, BOTH),
        (swapped, BOTH),
        (optional_envelope, BOTH),
        (typed_envelope, BOTH),
        (typed_as_text, BOTH),
        (list_of_envelopes, "event"),
        (by_name, BOTH),
        (after_a_default, BOTH),
        (only_a_type_checker_knows, BOTH),
        (transaction_if_there_is_one, "event"),
        (event_called_tx, "event"),
        (event_called_tx_or_none, BOTH),
        (event_called_tx_with_a_note, "event"),
        (event_called_tx_of_a_class_that_is_elsewhere, "event"),
        (anything, "event"),
        (nothing, "called"),
        (Service().handle, BOTH),
        (Service(), "event"),
        (partial(by_name, envelope=1), ("event", ENVELOPE)),
        (AsyncMock(return_value="mock"), "mock"),
        (AsyncMock(spec=lambda _: None, return_value="mock"), "mock"),
        (partial(AsyncMock(return_value="mock"), 1), "mock"),
        (Mock(spec=lambda _: None), None),
        (lambda event: event_only([event]), None),
    ],
)
async def test_handler_arguments_follow_its_signature(handler, expected):
    assert await build_caller(handler, DaemonThreads())(ENVELOPE) == expected


type ALIAS = Envelope[UserCreated] | None


@pytest.mark.parametrize("other", [UserCreated, "Unknown"])
@pytest.mark.parametrize(
    "hint",
    [
        Envelope,
        Envelope[UserCreated] | None,
        Optional[Envelope],  # noqa: UP045 - people write that too
        Annotated[Envelope, "x"],
        Annotated[Envelope | None, "x"] | None,
        ALIAS,
        "ALIAS",
        "Envelope | None",
        "None | events.Envelope[Unknown]",
        "Optional[Envelope[Unknown]]",
        "typing.Union[None, Envelope[Unknown]]",
        "Annotated[Envelope[Unknown] | None, 'x']",
        "'Envelope[Unknown]'",
    ],
)
async def test_envelope_annotation_forms_are_recognized(hint, other):
    async def handler(event: other, envelope: hint = None):
        return event, envelope

    assert await build_caller(handler, DaemonThreads())(ENVELOPE) == BOTH


@pytest.mark.parametrize(
    "hint", ["list[Envelope]", "Annotated[Unknown, Envelope]", "Unknown & 1", "7", "no hint"]
)
async def test_other_annotations_receive_the_event(hint):
    async def handler(event: hint):
        return event

    assert await build_caller(handler, DaemonThreads())(ENVELOPE) == "event"


async def test_a_plain_function_runs_in_a_thread():
    seen = []

    def handler(event, envelope: Envelope):
        seen.append((event, envelope, threading.current_thread()))

    await build_caller(handler, DaemonThreads())(ENVELOPE)
    assert seen[0][:2] == BOTH
    assert seen[0][2] is not threading.current_thread()


def test_unsupported_parameter_is_rejected():
    async def two(event, other):
        pass

    async def transaction(event, tx):
        pass

    async def annotated(event, session: Annotated[object, "tx"]):
        pass

    with pytest.raises(TypeError, match=r"two has an unsupported parameter other"):
        build_caller(two, DaemonThreads())

    async def of_another_class(event, tx: Service):
        pass

    async def both_at_once(event: Annotated[UserCreated, "tx"]):
        pass

    for handler in (transaction, annotated, of_another_class, both_at_once):
        with pytest.raises(InvalidConfig, match="transactional inbox"):
            build_caller(handler, DaemonThreads())


def generator(event):
    yield event


async def async_generator(event):
    yield event


class Yields:
    def __call__(self, event):
        yield event


@pytest.mark.parametrize("handler", [generator, async_generator, Yields(), partial(generator)])
async def test_generator_handler_is_rejected(handler):
    def decorated(event):
        return handler(event)

    with pytest.raises(TypeError, match="remove the yield"):
        build_caller(handler, DaemonThreads())
    with pytest.raises(TypeError, match="remove the yield"):
        await build_caller(decorated, DaemonThreads())(ENVELOPE)


def test_handler_names_are_readable():
    assert name_of(event_only).endswith("test_handlers.event_only")
    assert name_of(partial(event_only)).endswith("test_handlers.event_only")
    assert name_of(Service()).endswith("test_handlers.Service")
