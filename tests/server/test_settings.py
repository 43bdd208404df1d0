import pytest

from tidegate.config import AccessConfig, load_config
from tidegate.errors import ServeError
from tidegate.server import ServerSettings


def test_defaults_bind_to_loopback():
    settings = ServerSettings(token="t")
    assert (settings.host, settings.port, settings.event_ring_size) == ("127.0.0.1", 8765, 8000)
    assert (settings.token, settings.dev, settings.allow_origins) == ("t", False, ())
    assert settings.on_loopback


@pytest.mark.parametrize(
    "options",
    [
        {"host": "localhost", "dev": True},
        {"host": "::1"},
        {"host": "0.0.0.0", "token": "t"},
        {"host": "example.com", "token": "t"},
        {"port": 0},
        {"port": 65535},
        {"event_ring_size": 0},
        {"event_ring_size": 1_000_000},
        {"allow_origins": ("https://a.example", "http://localhost:3000")},
        {"allow_origins": ("*",), "token": "t"},
        {"allow_origins": ("*",), "access": AccessConfig(api_keys=("k" * 32,))},
        {"host": "0.0.0.0", "access": AccessConfig(jwt_key="k" * 32)},
        {"host": "0.0.0.0", "access": AccessConfig(webhook="http://h/")},
        {"dev": True, "token": "t"},
        {"refusal": "status"},
        {"tls_cert": "c.pem", "tls_key": "k.pem", "http2": True},
    ],
)
def test_valid_settings_are_accepted(options):
    settings = ServerSettings(
        **{"token": None if {"dev", "access"} & {*options} else "t"} | options
    )
    assert {name: getattr(settings, name) for name in options} == options


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"host": ""}, "give an address"),
        ({"tls_cert": "c.pem"}, "must be used together"),
        ({"http2": True}, "needs --tls-cert and --tls-key"),
        ({"port": -1}, "0 to 65535"),
        ({"port": 65536}, "0 to 65535"),
        ({"event_ring_size": -1}, "0 or more"),
        ({"max_sessions": 0}, "must be positive"),
        ({"idle_seconds": 0}, "must be positive"),
        ({"drain_seconds": -1}, "not negative"),
        ({"refusal": "never"}, "auto or status"),
        ({"token": ""}, "visible ASCII"),
        ({"token": "a b"}, "visible ASCII"),
        ({"token": "é"}, "visible ASCII"),
        ({"token": "a\n"}, "visible ASCII"),
        ({}, "set --token .* or pass --dev"),
        ({"host": "0.0.0.0"}, "set --token"),
        ({"host": "192.168.0.1"}, "set --token"),
        ({"host": "0.0.0.0", "access": AccessConfig(ticket_key="k" * 32)}, "configure .access."),
        ({"host": "0.0.0.0", "dev": True}, "--dev is for local use only"),
        ({"host": "0.0.0.0", "dev": True, "token": "t"}, "--dev is for local use only"),
        ({"allow_origins": ("*",), "dev": True}, "set --token"),
        ({"allow_origins": ("a.example",), "dev": True}, "is not a valid origin"),
        ({"allow_origins": ("https://a.example/",), "dev": True}, "is not a valid origin"),
    ],
)
def test_invalid_settings_are_rejected_with_advice(options, advice):
    with pytest.raises(ServeError, match=advice):
        ServerSettings(**options)


def test_flags_override_config():
    config = load_config(
        environ={},
        overrides={
            "server": {"port": 1, "token": "secret", "idle_seconds": "1m", "refusal": "status"},
            "gateway": {"data": "d", "node": "n"},
            "namespaces": {"room": {"history_size": 5}},
        },
    )
    settings = ServerSettings.from_config(config, port=2, dev=True)
    assert (settings.port, settings.token, settings.dev) == (2, "secret", True)
    assert (settings.idle_seconds, settings.refusal) == (60.0, "status")
    assert settings.gateway.broker_url == "sqlite:///d/tidegate.sqlite"
    assert settings.gateway.node == "n"
    assert [namespace.history_size for namespace in settings.namespaces] == [5]
    assert ServerSettings.from_config(load_config(environ={}), dev=True) == ServerSettings(dev=True)


def test_invalid_config_is_rejected_with_advice():
    config = load_config(environ={}, overrides={"server": {"host": "0.0.0.0"}})
    with pytest.raises(ServeError, match="set --token"):
        ServerSettings.from_config(config)


def test_the_token_is_not_shown():
    assert "secret" not in repr(ServerSettings(token="secret"))


def test_a_ring_that_is_too_large_is_clamped_with_a_warning(caplog):
    assert ServerSettings(dev=True, event_ring_size=1_000_001).event_ring_size == 1_000_000
    assert "--event-ring-size 1000001 is more than the maximum; 1000000 is used" in caplog.text
