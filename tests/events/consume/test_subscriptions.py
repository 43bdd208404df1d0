"""A subscription's own state, and how payloads are decoded."""

import msgspec
import pytest

from tests.events.support import UserCreated, frame
from tidegate.errors import InvalidEventClass
from tidegate.events import Envelope, EventBus, Retry, event
from tidegate.events.consume.handler_subscription import HandlerSubscription, decode_event
from tidegate.events.transports import Frame


class Attached:
    ended = 0

    async def unsubscribe(self):
        self.ended += 1


def subscription(
    events="user.created",
    forget=lambda _: None,
    concurrency=1,
    retry=None,
    handler=lambda: None,
):
    return HandlerSubscription(
        events, handler, group=None, concurrency=concurrency, retry=retry, forget=forget
    )


async def test_unsubscribe_before_attach_detaches():
    forgotten, attached = [], Attached()
    subject = subscription(forget=forgotten.append)
    await subject.unsubscribe()
    assert forgotten == [subject]
    assert not subject.active
    await subject.attach(attached)
    await subject.unsubscribe()
    assert attached.ended == 1
    await subject.ready()


def read(event_type, body):
    return decode_event(Frame(frame(type=event_type).envelope, body))


def test_dead_letter_decodes_to_class_if_possible():
    assert read("tidegate-dlq.user.created", b'{"user_id":"7"}') == UserCreated("7")
    assert read("tidegate-dlq.user.created", b"1") == 1


@event("order.paid.twice")
class Paid(msgspec.Struct):
    order_id: int


@event("order.paid.twice")
class PaidElsewhere(msgspec.Struct):
    order: str = ""


class Unhinted:
    async def any(self, event):
        pass

    async def own(self, event: Paid):
        pass

    async def other(self, event: PaidElsewhere | UserCreated):
        pass

    async def within(self, envelope: Envelope[PaidElsewhere]):
        pass

    async def text(self, event: Nobody | Paid):  # noqa: F821
        pass

    async def either(self, event: Paid | PaidElsewhere):
        pass


@pytest.mark.parametrize(
    ("name", "published", "cls"),
    [
        ("any", Paid(7), Paid),  # not the last one that was imported
        ("any", PaidElsewhere(), PaidElsewhere),
        ("any", None, PaidElsewhere),  # by another process
        ("either", Paid(7), Paid),
        ("own", None, Paid),
        ("text", None, Paid),
        ("other", Paid(7), PaidElsewhere),
        ("within", Paid(7), PaidElsewhere),
    ],
)
@pytest.mark.parametrize("prefix", ["", "tidegate-dlq."])
def test_handler_class_overrides_publisher_class(name, published, cls, prefix):
    handler = getattr(Unhinted(), name)
    subject = subscription("order.*", handler=handler)
    sent = frame(published, type=f"{prefix}order.paid.twice")
    assert type(subject.decode(Frame(sent.envelope, b'{"order_id":7}'))) is cls


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"retry": 3}, r"retry must be a Retry, such as Retry\(attempts=3\), not 3"),
        ({"retry": Retry}, "retry must be a Retry"),
        ({"concurrency": "2"}, "concurrency must be an integer, not '2'"),
        ({"concurrency": 2.5}, "concurrency must be an integer"),
    ],
)
def test_an_option_of_the_wrong_type_is_rejected_immediately(options, said):
    with pytest.raises(TypeError, match=said):
        subscription(**options)


async def handler(event):
    pass


def test_decorator_without_event_type_is_rejected():
    for wrong in (handler, None, UserCreated("7"), Attached):
        with pytest.raises(InvalidEventClass):
            EventBus().on(wrong)
    with pytest.raises(
        InvalidEventClass, match=r"^handler is not .* as in @bus\.on\(UserCreated\)"
    ):
        EventBus().on(handler)


def test_a_class_is_rejected_as_handler():
    with pytest.raises(TypeError, match="the handler Attached is a class"):
        EventBus().subscribe(UserCreated, Attached)
