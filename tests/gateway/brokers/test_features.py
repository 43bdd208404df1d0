"""Optional features of brokers that declare them, and of brokers and wrappers that do not."""

import random
from types import SimpleNamespace
from typing import get_args

import pytest
from msgspec.structs import replace

from tidegate import Gateway
from tidegate.gateway.brokers import BrokerCapabilities
from tidegate.gateway.brokers.features import Feature, read_hint, supports
from tidegate.gateway.brokers.memory import MemoryBroker
from tidegate.gateway.brokers.nats import NatsBroker
from tidegate.gateway.brokers.postgres import PostgresBroker
from tidegate.gateway.brokers.redis import RedisBroker
from tidegate.gateway.brokers.urls import broker_from_url
from tidegate.testing.lossy_broker import LossyBroker
from tidegate.testing.sinks import MessageFaults

FEATURES = set(get_args(Feature.__value__))
UNDECLARED = BrokerCapabilities(durable=False, shared=False)
REDIS = "redis://127.0.0.1"  # never connected


class Proxy:
    def __init__(self, inner):
        self.inner = inner

    def __getattr__(self, name):
        return getattr(self.inner, name)


def wrap(broker):
    """Pass on the capabilities and the required methods only."""
    return LossyBroker(broker, MessageFaults(), random.Random(0))


def find_features(broker):
    return {feature for feature in FEATURES if supports(broker, feature)}


@pytest.mark.parametrize(
    "url",
    [
        "memory:",
        REDIS,
        "nats://127.0.0.1",
        "postgresql://127.0.0.1/app",
        "sqlite:///{}/history.db",
        "sqlite:///{}/history.db?shared=true",
    ],
)
def test_built_in_brokers_declare_what_they_implement(url, tmp_path):
    broker = broker_from_url(url.format(tmp_path))
    declared = {feature for feature in FEATURES if getattr(broker.capabilities, feature)}
    assert find_features(broker) == declared


@pytest.mark.parametrize("declared", [UNDECLARED, SimpleNamespace(durable=True, shared=True)])
def test_base_classes_and_attributes_work_without_a_declaration(declared):
    class Custom(RedisBroker):
        capabilities = declared
        min_run_batch = 3

    broker = Custom(REDIS)
    assert find_features(broker) == FEATURES
    assert read_hint(broker, "combines_publishes", default=False)
    assert read_hint(broker, "min_run_batch", default=1) == 3


@pytest.mark.parametrize("base", [RedisBroker, PostgresBroker])
def test_a_subclass_that_replaces_the_capabilities_still_subscribes_in_bulk(base):
    class Custom(base):
        capabilities = UNDECLARED

    assert read_hint(Custom, "subscribes_in_bulk", default=False)


def test_capabilities_with_other_features_are_not_equal():
    assert replace(UNDECLARED) == UNDECLARED
    assert replace(UNDECLARED, lists_changes=True) != UNDECLARED


@pytest.mark.parametrize("feature", sorted(FEATURES))
def test_a_subclass_turns_a_feature_off(feature):
    class Custom(RedisBroker):
        capabilities = replace(RedisBroker.capabilities, **{feature: False})

    assert find_features(Custom(REDIS)) == FEATURES - {feature}


def test_a_declared_hint_overrides_an_inherited_attribute():
    class Custom(MemoryBroker):
        capabilities = replace(UNDECLARED, combines_publishes=False, min_run_batch=5)

    assert not read_hint(Custom(), "combines_publishes", default=False)
    assert read_hint(Custom(), "min_run_batch", default=1) == 5


def test_a_wrapper_gains_nothing_from_the_inner_capabilities():
    assert not find_features(wrap(RedisBroker(REDIS)))
    assert not read_hint(wrap(MemoryBroker()), "combines_publishes", default=False)
    assert read_hint(wrap(NatsBroker("nats://127.0.0.1")), "min_run_batch", default=1) == 1


def test_a_proxy_gets_no_feature_that_would_bypass_it():
    proxy = Proxy(RedisBroker(REDIS))
    assert find_features(proxy) == FEATURES - {"keeps_checkpoints", "lists_changes"}


@pytest.mark.parametrize("wrapper", [wrap, Proxy])
async def test_a_wrapper_runs_without_a_warning(wrapper, tmp_path, caplog):
    async with Gateway(wrapper(broker_from_url(f"sqlite:///{tmp_path}/history.db"))) as gateway:
        await gateway.publish("room", "tick")
    assert "declares" not in caplog.text


async def test_a_gateway_calls_no_method_that_is_turned_off(caplog):
    class Custom(MemoryBroker):
        capabilities = replace(
            MemoryBroker.capabilities, measures_quiet=False, has_cluster_stores=False
        )
        has_channel = None

        async def measure_quiet(self, heads):
            raise AssertionError

        def open_cluster_stores(self):
            raise AssertionError

    async with Gateway(Custom()) as gateway:
        assert await gateway.node.measure_quiet({}) == 0
    assert "declares" not in caplog.text


@pytest.mark.parametrize(
    ("feature", "fix"),
    [
        ("has_cluster_stores", "Define open_cluster_stores()"),
        ("keeps_checkpoints", "Inherit from tidegate.checkpoints.CheckpointStore"),
    ],
)
async def test_a_declared_feature_that_is_missing_causes_a_warning(feature, fix, caplog):
    class Custom(MemoryBroker):
        capabilities = replace(UNDECLARED, **{feature: True})

    async with Gateway(Custom()) as gateway:
        await gateway.publish("room", "tick")
    assert f"Custom declares {feature}, but does not implement it. {fix}" in caplog.text
