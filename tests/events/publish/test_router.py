import pytest

from tidegate.errors import InvalidConfig, NoRouteMatched, TransportNotFound, TxRequired
from tidegate.events.publish.router import Route, Router
from tidegate.events.transports.base import Capabilities

TRANSPORTS = {
    "memory": Capabilities(ordered=True),
    "outbox": Capabilities(durable=True, transactional=True, at_least_once=True, publish_only=True),
    "redis_stream": Capabilities(durable=True, at_least_once=True, supports_groups=True),
    "live": Capabilities(publish_only=True),
    "database": Capabilities(transactional=True),
}


def router(*rules, default="memory", sink="memory"):
    routes = [Route(pattern, transports) for pattern, transports in rules]
    return Router(routes, default, TRANSPORTS, {"outbox": sink})


# -- the rules ---------------------------------------------------------------------------


def test_first_matching_rule_wins():
    made = router(("user.created", ["redis_stream"]), ("user.*", ["live", "memory"]))
    assert made.for_publish("user.created") == ("redis_stream",)
    assert made.for_publish("user.deleted") == ("live", "memory")
    assert made.for_publish("order.paid") == ("memory",)
    assert made.resolve("user.deleted").rule == "user.*"
    assert made.resolve("order.paid").rule == "default_transport"


def test_dead_letter_follows_its_original_route():
    made = router(("user.*", ["redis_stream"]))
    assert made.resolve("tidegate-dlq.user.created") is made.resolve("user.created")


def test_route_cache_is_bounded():
    made = router(("user.*", ["live"]))
    for number in range(10_000):
        assert made.for_publish(f"user.{number}") == ("live",)
    assert len(made._found) <= 4096


# -- an outbox sends once, and everywhere ------------------------------------------------


def test_outbox_relays_to_the_other_transports():
    made = router(("*", ["memory", "outbox", "live"]))
    route = made.resolve("user.created")
    assert made.for_publish("user.created") == ("outbox",)
    assert made.for_publish("user.created", transactional=True) == ("outbox",)
    assert (route.relay, route.relayed, route.subscribe) == ("outbox", ("memory", "live"), "memory")


def test_an_outbox_alone_on_a_route_relays_to_its_sink():
    route = router(("*", ["outbox"]), sink="redis_stream").resolve("user.created")
    assert (route.relayed, route.subscribe) == (("redis_stream",), "redis_stream")


def test_without_an_outbox_a_transaction_uses_the_transactional_transports_alone():
    made = router(("user.*", ["memory", "database"]))
    assert made.for_publish("user.created") == ("memory", "database")
    assert made.for_publish("user.created", transactional=True) == ("database",)
    with pytest.raises(TxRequired, match="no transactional transport, only memory"):
        made.for_publish("order.paid", transactional=True)


@pytest.mark.parametrize("sink", ["outbox", "live"])
def test_a_sink_that_delivers_nothing_is_refused(sink):
    with pytest.raises(InvalidConfig, match="the sink of outbox is"):
        router(("*", ["outbox"]), sink=sink)
    # Nobody relays to it.
    router(("*", ["outbox", "memory"]), sink=sink)


@pytest.mark.parametrize(
    ("rules", "rest", "where"),
    [
        ([("user.*", ["memory", "kafka"])], {}, "the route of 'user.*'"),
        ([("*", ["memory"]), ("user.*", ["kafka"])], {}, "the route of 'user.*'"),
        ([("*", ["memory"])], {"default": "kafka"}, "default_transport"),
        ([], {"default": "kafka"}, "default_transport"),
        ([], {"default": "outbox", "sink": "kafka"}, "the sink of outbox"),
    ],
)
def test_unknown_transport_is_reported(rules, rest, where):
    with pytest.raises(TransportNotFound, match="there is no transport 'kafka'") as caught:
        router(*rules, **rest)
    assert caught.value.where == where
    assert caught.value.known == ("database", "live", "memory", "outbox", "redis_stream")


def test_multiple_relays_are_rejected():
    relays = {"outbox": "memory", "database": "memory"}
    with pytest.raises(InvalidConfig, match="more than one relay: outbox, database"):
        Router([Route("*", ["outbox", "database"])], "memory", TRANSPORTS, relays)


# -- subscribers are attached once -------------------------------------------------------


def test_the_most_durable_transport_delivers():
    made = router(("a", ["memory", "redis_stream"]), ("b", ["memory", "database"]))
    assert made.for_subscribe("a") == ("redis_stream",)
    assert made.for_subscribe("b") == ("memory",)


def test_publish_only_route_cannot_be_subscribed():
    made = router(("user.*", ["live"]))
    for wanted in ("user.created", "user.*", "user.c*", "tidegate-dlq.user.created"):
        with pytest.raises(NoRouteMatched, match=r"\(live\) are publish-only"):
            made.for_subscribe(wanted)


def test_pattern_subscribes_to_every_matching_transport():
    made = router(
        ("user.created", ["redis_stream"]), ("user.*", ["live"]), ("order.*", ["database"])
    )
    assert made.for_subscribe("user.*") == ("redis_stream",)
    assert made.for_subscribe("order.*") == ("database",)
    assert made.for_subscribe("tidegate-dlq.order.*") == ("database",)
    assert made.for_subscribe("*") == ("redis_stream", "database", "memory")
    assert made.for_subscribe("mail.*") == ("memory",)
    with pytest.raises(InvalidConfig):
        made.for_subscribe("user.[")
    with pytest.raises(InvalidConfig):
        router(("user.[", ["memory"]))


# -- what makes no sense is told ---------------------------------------------------------


@pytest.mark.parametrize(
    ("transports", "problem"),
    [
        ([], "the route of 'user.*' names no transport"),
        (["memory", "live", "memory"], "names a transport twice: memory, live, memory"),
        ("memory", "transports must be a list of names"),
    ],
)
def test_a_rule_with_no_or_duplicate_transports_is_rejected(transports, problem):
    with pytest.raises(InvalidConfig) as caught:
        router(("user.*", transports))
    assert problem in str(caught.value)


@pytest.mark.parametrize("later", ["user.created", "user.*"])
def test_a_rule_that_an_earlier_one_overrides_is_refused(later):
    assert not router(("user.created", ["live"]), ("user.*", ["memory"])).warnings
    assert not router(("user.*", ["memory"]), (later, ["memory"])).warnings
    with pytest.raises(InvalidConfig, match=r"is never used: 'user\.\*' precedes it"):
        router(("user.*", ["memory"]), ("order.*", ["memory"]), (later, ["live"]))


def test_a_rule_for_dead_letters_is_warned_about():
    (warning,) = router(("tidegate-dlq.*", ["memory"])).warnings
    assert "follows the route of its original type" in warning


def test_non_durable_sink_warns_when_used():
    assert router(("*", ["outbox", "memory"])).warnings == []
    assert router(("*", ["outbox"]), sink="redis_stream").warnings == []
    for made in (router(("a", ["outbox"]), ("b", ["outbox"])), router(default="outbox")):
        (warning,) = made.warnings
        assert warning.startswith("the sink of outbox is memory, which loses")


def test_a_sink_that_the_route_overrides_is_warned_about():
    (warning,) = router(("*", ["outbox", "live"]), sink="redis_stream").warnings
    assert "the sink is ignored" in warning
    assert not router(("a", ["outbox", "live"]), ("b", ["outbox"]), sink="redis_stream").warnings
