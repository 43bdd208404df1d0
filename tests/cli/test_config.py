"""``tidegate config check`` and ``show``."""

import json

import pytest

from tidegate.cli.app import run
from tidegate.config import load_config

SECRET = "s3cret" * 6


@pytest.fixture
def file(tmp_path):
    return tmp_path / "tidegate.toml"


def test_shown_settings_load_back_unchanged(file, capfd, monkeypatch):
    file.write_text("""
        access.issuer = 'a "quoted" \\ name'
        events.routing = [{ pattern = "order.*", transports = ["memory"] }]
        namespaces."a.b" = { history_size = 5, snapshot = "stored" }
    """)
    monkeypatch.setenv("TIDEGATE__SERVER__PORT", "9000")
    expected = load_config(file)
    assert run(["config", "show", str(file)]) == 0
    file.write_text(capfd.readouterr().out)
    assert load_config(file, environ={}) == expected


def test_secrets_are_hidden(file, capfd, monkeypatch):
    file.write_text(f"""
        gateway.broker = "redis://:{SECRET}@redis.example"
        access = {{ jwt_key = "env:TIDEGATE_TOKEN", api_keys = ["{SECRET}"] }}
        events.database.url = "postgresql://app:{SECRET}@db.example/app"
        namespaces.doc.snapshot = "https://app.example/?key={SECRET}"
    """)
    monkeypatch.setenv("TIDEGATE_TOKEN", SECRET)
    assert run(["config", "show", "--config", str(file), "--json"]) == 0
    output = capfd.readouterr().out
    assert SECRET not in output
    assert json.loads(output)["server"]["token"] == "<hidden>"


def test_check_creates_no_files(file):
    file.write_text('gateway.data = "history"')
    assert run(["config", "check", str(file)]) == 0
    assert list(file.parent.iterdir()) == [file]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("server.prot = 1", "prot"),
        ('server.host = "0.0.0.0"', "token"),
        ("server.workers = 2", "broker"),
        ('server = { tls_cert = "missing.pem", tls_key = "missing.pem" }', "missing.pem"),
        ('access.jwt_key_file = "missing.pem"', "jwt_key_file"),
    ],
)
def test_check_rejects_what_serve_rejects(file, capfd, text, message):
    file.write_text(text)
    assert run(["config", "check", str(file)]) == 2
    assert message in capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    ['default_transport = "NAME"', 'routing = [{ pattern = "a.*", transports = ["NAME"] }]'],
)
def test_check_rejects_a_disabled_built_in_transport(file, capfd, text):
    for name, status in ("custom", 0), ("memory", 0), ("outbox", 2):
        file.write_text(f"events.{text.replace('NAME', name)}")
        assert run(["config", "check", str(file)]) == status
    assert "events.transports.outbox.enabled = true" in capfd.readouterr().err


@pytest.mark.parametrize("relay", ["true", "false"])
@pytest.mark.parametrize(
    ("route", "sink", "status", "message"),
    [
        (["outbox"], "memory", 0, "is valid"),
        (["outbox"], "redis_stream", 0, "is valid"),
        (["outbox", "live"], "redis_stream", 0, "the sink is ignored"),
        (["outbox"], "jetstream", 2, "events.transports.jetstream.enabled = true"),
        (["outbox"], "live", 2, "publish-only"),
    ],
)
def test_check_compares_the_sink_with_the_routes(
    *, file, capfd, caplog, relay, route, sink, status, message
):
    file.write_text(f"""
        [events]
        database.url = "sqlite:///app.db"
        redis.url = "redis://127.0.0.1:1"
        routing = [{{ pattern = "a.*", transports = {route} }}]
        transports.outbox = {{ enabled = true, sink = "{sink}", relay = {relay} }}
        transports.redis_stream.enabled = true
        transports.live.enabled = true
    """)
    assert run(["config", "check", str(file)]) == status
    assert message in "".join([*capfd.readouterr(), caplog.text])
    assert bool(caplog.text) == ("ignored" in message)


def test_the_broker_can_name_an_environment_variable(file, capfd, monkeypatch):
    file.write_text('gateway.broker = "env:APP_BROKER"')
    assert run(["config", "check", str(file)]) == 2
    assert "APP_BROKER is not set" in capfd.readouterr().err
    monkeypatch.setenv("APP_BROKER", "memory:")
    assert run(["config", "check", str(file)]) == 0
    assert load_config(file).gateway.broker == "memory:"
