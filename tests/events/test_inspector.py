import pytest

from tests.events.support import UserCreated
from tidegate.errors import InvalidEventClass, InvalidEventType
from tidegate.events.inspector import Inspector
from tidegate.events.publish.router import Route, Router
from tidegate.events.transports.base import Capabilities

INSPECTOR = Inspector(
    Router(
        [Route("user.*", ["outbox", "memory"]), Route("page.*", ["live"])],
        "memory",
        {
            "memory": Capabilities(),
            "outbox": Capabilities(transactional=True, publish_only=True),
            "live": Capabilities(publish_only=True),
        },
        {"outbox": "memory"},
    )
)


def test_inspector_reports_route_capabilities():
    assert INSPECTOR.has_transactional_route("user.created")
    assert INSPECTOR.has_subscribable_transport("user.created")
    assert not INSPECTOR.has_transactional_route("page.viewed")
    assert not INSPECTOR.has_subscribable_transport("page.viewed")
    assert not INSPECTOR.has_transactional_route("order.paid")
    assert INSPECTOR.has_subscribable_transport("order.paid")


def test_inspector_accepts_event_classes():
    assert INSPECTOR.has_transactional_route(UserCreated)
    assert INSPECTOR.has_subscribable_transport(UserCreated)
    assert INSPECTOR.explain(UserCreated).startswith("user.created: ")
    with pytest.raises(InvalidEventClass):
        INSPECTOR.explain(dict)


def test_way_returns_the_route_of_a_type():
    assert INSPECTOR.way(UserCreated) is INSPECTOR.way("user.created")
    assert INSPECTOR.way("page.viewed").publish == ("live",)


def test_routes_lists_rules_then_default():
    assert [(way.rule, way.transports) for way in INSPECTOR.routes] == [
        ("user.*", ("outbox", "memory")),
        ("page.*", ("live",)),
        ("default_transport", ("memory",)),
    ]


def test_invalid_type_is_rejected():
    for ask in (
        INSPECTOR.has_transactional_route,
        INSPECTOR.has_subscribable_transport,
        INSPECTOR.way,
        INSPECTOR.explain,
    ):
        with pytest.raises(InvalidEventType):
            ask("user.*")


@pytest.mark.parametrize(
    ("event_type", "lines"),
    [
        (
            "user.created",
            [
                "user.created: the route of 'user.*' matches first, and names outbox, memory",
                "a publish goes to outbox, which relays to memory",
                "in a transaction it goes to outbox",
                "subscribers are attached to memory",
            ],
        ),
        (
            "page.viewed",
            [
                "page.viewed: the route of 'page.*' matches first, and names live",
                "a publish goes to live",
                "it cannot be published in a transaction",
                "it cannot be subscribed to",
            ],
        ),
        (
            "order.paid",
            [
                "order.paid: no route matches, and default_transport is memory",
                "a publish goes to memory",
                "it cannot be published in a transaction",
                "subscribers are attached to memory",
            ],
        ),
    ],
)
def test_explain_describes_the_routing(event_type, lines):
    assert INSPECTOR.explain(event_type).splitlines() == lines
