"""Building transports and middlewares from the configuration."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from prometheus_client import CollectorRegistry

from tests.events.support import frame
from tidegate.config import EventsConfig, load_config
from tidegate.config.events import DatabaseConfig, MemoryTransportConfig, TransportsConfig
from tidegate.errors import InvalidConfig, TransportNotFound
from tidegate.events import EventBus, Middleware, Route, transports
from tidegate.events.configured import build_middlewares, build_transports, read_events_config
from tidegate.events.middleware import PrometheusRecorder
from tidegate.events.model.envelope import check_envelope
from tidegate.events.transports import Capabilities, MemoryTransport
from tidegate.testing import RecordingBus


def events(**settings):
    return load_config(environ={}, overrides={"events": settings}).events


def names(middlewares):
    return [type(middleware).__name__ for middleware in middlewares]


def test_config_comes_from_file_mapping_or_environment(tmp_path, monkeypatch):
    path = tmp_path / "tidegate.toml"
    path.write_text('[events]\nsource = "file"\n')
    monkeypatch.setenv("TIDEGATE__EVENTS__ASYNC_WORKERS", "7")
    monkeypatch.setenv("SHOP_DATABASE", "sqlite:///shop.db")
    read = read_events_config(path)
    assert (read.source, read.async_workers) == ("file", 7)
    assert (read_events_config(None).source, read_events_config(None).async_workers) == (
        "tidegate",
        7,
    )
    read = read_events_config(
        {"events": {"source": "here", "database": {"url": "env:SHOP_DATABASE"}}}
    )
    assert (read.source, read.async_workers) == ("here", 4)
    assert read.database.url == "sqlite:///shop.db"


@pytest.mark.parametrize(
    "wrong",
    [
        {"routing": [{"pattern": "", "transports": ["memory"]}]},
        {"routing": [{"pattern": "a"}]},
        {"transports": {"memory": {"full_policy": "maybe"}}},
        {"colour": 1},
    ],
)
def test_invalid_settings_raise_invalid_config(wrong):
    with pytest.raises(InvalidConfig, match="events"):
        read_events_config({"events": wrong})


@pytest.mark.parametrize(
    "wrong",
    [
        {"source": "x" * 500},
        {"async_workers": 0},
        {"publish_timeout": "soon"},
        {"transports": TransportsConfig(memory=MemoryTransportConfig(queue_size=-1))},
    ],
)
def test_config_objects_are_validated(wrong):
    with pytest.raises(InvalidConfig, match=f"events.{next(iter(wrong))}"):
        EventBus(config=EventsConfig(**wrong))


def test_valid_config_is_unchanged(monkeypatch):
    monkeypatch.setenv("SHOP_DATABASE", "sqlite:///shop.db")
    made = EventsConfig(
        source="shop",
        routing=(Route("a", ("memory",)),),
        database=DatabaseConfig(url="sqlite:///shop.db"),
    )
    assert read_events_config(EventsConfig()) == EventsConfig()
    assert read_events_config(made) == made
    assert read_events_config(
        EventsConfig(database=DatabaseConfig(url="env:SHOP_DATABASE"))
    ).database == (made.database)


@given(st.text() | st.sampled_from(["My\u00a0Shop", "x" * 128, "x" * 129, "é" * 128, "a\u200b"]))
def test_source_validation_matches_the_envelope(source):
    try:
        check_envelope(replace(frame().envelope, source=source))
    except ValueError:
        with pytest.raises(InvalidConfig):
            read_events_config({"events": {"source": source}})
    else:
        assert read_events_config({"events": {"source": source}}).source == source


def test_missing_file_raises_invalid_config(tmp_path):
    with pytest.raises(InvalidConfig, match="no such file"):
        read_events_config(tmp_path / "absent.toml")


def test_only_recover_is_enabled_by_default():
    assert names(build_middlewares(events(), [], None)) == ["Recover"]
    assert build_middlewares(events(middleware={"recover": False}), [], None) == []


def test_middlewares_follow_the_documented_order():
    class Own(Middleware):
        order = -30

    switched = events(middleware={"metrics": True, "logging": True, "tracing": True})
    recorder = PrometheusRecorder(CollectorRegistry())
    found = build_middlewares(switched, [Own()], recorder)
    assert names(found) == ["Recover", "Tracing", "Own", "Logging", "Metrics"]


def test_invalid_middleware_is_rejected_at_build():
    class Late(Middleware):
        async def prepare(self, envelope):
            return envelope

    with pytest.raises(TypeError, match=r"Late\.prepare"):
        build_middlewares(events(), [Late()], None)


class Loud(Middleware):
    pass


@pytest.mark.parametrize(
    "options",
    [{"middlewares": [Loud]}, {"transports": [MemoryTransport]}, {"recorder": PrometheusRecorder}],
)
def test_class_instead_of_instance_is_rejected(options):
    with pytest.raises(TypeError, match=r"^(\w+) is a class; pass an instance: \1\(\)"):
        EventBus(**options)


@pytest.mark.parametrize("bus", [EventBus, RecordingBus])
@pytest.mark.parametrize("wrong", ["tidegate.toml", {"events": {}}, load_config(environ={})])
def test_raw_config_error_suggests_from_config(bus, wrong):
    with pytest.raises(
        TypeError, match=r"^config must be an EventsConfig, .*EventBus\.from_config\("
    ):
        bus(config=wrong)


def test_route_accepts_a_mapping():
    bus = EventBus(routes=[{"pattern": "a", "transports": ["memory"]}, Route("b", ["memory"])])
    assert [way.rule for way in bus.inspector.routes] == ["a", "b", "default_transport"]
    with pytest.raises(InvalidConfig, match="transports"):
        EventBus(routes=[{"pattern": "a"}])


@pytest.mark.parametrize("wrong", [("a", ["memory"]), "a"])
def test_a_route_of_the_wrong_type_is_rejected(wrong):
    with pytest.raises(TypeError, match=r'^a route must be a Route\("order\.\*", \["memory"\]\), '):
        EventBus(routes=[wrong])


def test_memory_transport_is_default_and_replaceable():
    own = MemoryTransport(queue_size=3)
    assert list(build_transports(events(), [], [])) == ["memory"]
    assert build_transports(events(), [own], []) == {"memory": own}


def test_duplicate_or_missing_transport_is_rejected():
    with pytest.raises(InvalidConfig, match="two transports called memory"):
        build_transports(events(), [MemoryTransport(), MemoryTransport()], [])
    enabled = events(transports={"outbox": {"enabled": True}})
    with pytest.raises(InvalidConfig, match=r"events\.transports\.outbox"):
        build_transports(enabled, [], [])
    assert "outbox" in build_transports(enabled, [MemoryTransport(name="outbox")], [])


class Bare:
    name = "bare"
    capabilities = Capabilities(publish_only=True)

    async def start(self):
        pass

    stop = publish = start


@pytest.mark.parametrize(
    ("changed", "said"),
    [
        ({"name": None}, "Bare has no name"),
        ({"capabilities": None}, "Bare has no capabilities"),
        ({"capabilities": Capabilities()}, "no method subscribe"),
        (
            {"capabilities": Capabilities(publish_only=True, transactional=True)},
            "no method publish_tx",
        ),
        ({"stop": None}, "no method stop"),
    ],
)
def test_incomplete_transport_is_rejected(changed, said):
    EventBus(transports=[Bare()])
    incomplete = Bare()
    vars(incomplete).update(changed)
    with pytest.raises(InvalidConfig, match=said):
        EventBus(transports=[incomplete])


def test_a_route_to_a_disabled_transport_names_the_setting():
    with pytest.raises(AttributeError, match="no attribute 'Nothing'"):
        _ = transports.Nothing
    with pytest.raises(TransportNotFound, match=r"enabled = true in \[events.transports.outbox"):
        EventBus(routes=[Route("a", ["outbox"])])
    with pytest.raises(InvalidConfig, match=r"session_factory is .* needs a database"):
        EventBus(session_factory=dict)


def test_third_party_transport_is_found_by_name(tmp_path, monkeypatch):
    (tmp_path / "kafka_events.py").write_text(
        "from tidegate.events.transports import MemoryTransport\n"
        "def make(): return MemoryTransport(name='kafka')\n"
    )
    package = tmp_path / "kafka_events-1.dist-info"
    package.mkdir()
    (package / "METADATA").write_text("Metadata-Version: 2.1\nName: kafka-events\nVersion: 1\n")
    points = "[tidegate.transports]\nkafka = kafka_events:make\nwrong = kafka_events:make\n"
    (package / "entry_points.txt").write_text(points)
    monkeypatch.syspath_prepend(tmp_path)

    found = build_transports(events(), [], [Route("*", ["memory", "kafka", "absent"])])
    assert list(found) == ["memory", "kafka"]
    own = MemoryTransport(name="kafka")
    assert build_transports(events(), [own], [Route("*", ["kafka"])])["kafka"] is own
    with pytest.raises(InvalidConfig, match="entry point wrong made a transport called kafka"):
        build_transports(events(default_transport="wrong"), [], [])
