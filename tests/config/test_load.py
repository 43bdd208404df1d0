import inspect
import traceback

import pytest

from tidegate.config import Config, ServerConfig, load_config
from tidegate.errors import ConfigError
from tidegate.gateway.gateway import Gateway
from tidegate.gateway.namespaces import Namespace


def file_of(folder, text):
    path = folder / "tidegate.toml"
    path.write_text(text, encoding="utf-8")
    return path


def load(folder, text, **more):
    return load_config(file_of(folder, text), **{"environ": {}, **more})


def refusal(folder, text, **more):
    with pytest.raises(ConfigError) as caught:
        load(folder, text, **more)
    return str(caught.value)


@pytest.mark.slow
def test_a_file_full_of_namespaces_loads(tmp_path):
    """A scan of all settings for each namespace would take minutes."""
    sizes = range(25_000)
    text = "[namespaces]\n" + "".join(f"n{size}.history_size = {size}\n" for size in sizes)
    namespaces = load(tmp_path, text).namespaces
    assert namespaces == tuple(Namespace(name=f"n{size}", history_size=size) for size in sizes)


def test_no_sources_give_defaults():
    assert load_config(environ={}) == Config()
    assert load_config(environ={}).namespaces == ()


def test_an_empty_file_changes_nothing(tmp_path):
    assert load(tmp_path, "") == load(tmp_path, "[server]\n[gateway]\n[namespaces]\n") == Config()


def test_signatures_do_not_expose_the_environment():
    for function in (load_config, Gateway.from_config):
        assert "environ(" not in str(inspect.signature(function))


def test_missing_file_is_rejected(tmp_path):
    with pytest.raises(ConfigError, match=r"none\.toml: there is no such file"):
        load_config(str(tmp_path / "none.toml"), environ={})


def test_process_environment_is_read_by_default(monkeypatch):
    monkeypatch.setenv("TIDEGATE__SERVER__PORT", "4711")
    assert load_config().server.port == 4711


# -- what goes before what ---------------------------------------------------------------


def test_source_precedence(tmp_path):
    config = load(
        tmp_path,
        """
        [server]
        port = 1
        host = "file"
        max_sessions = 11
        [namespaces.room]
        history_size = 1
        history_ttl = 10
        max_subscribers = 100
        """,
        environ={
            "TIDEGATE__SERVER__PORT": "2",
            "TIDEGATE__SERVER__HOST": "environment",
            "TIDEGATE__NAMESPACES__ROOM__HISTORY_SIZE": "2",
            "TIDEGATE__NAMESPACES__ROOM__HISTORY_TTL": "20s",
        },
        overrides={
            "server": {"port": 3, "max_sessions": None},
            "namespaces": {"room": {"history_size": 3}},
        },
    )
    assert config == Config(
        server=ServerConfig(port=3, host="environment", max_sessions=11),
        namespaces=(Namespace(name="room", history_size=3, history_ttl=20.0, max_subscribers=100),),
    )


def test_overridden_invalid_value_is_still_rejected(tmp_path):
    told = refusal(tmp_path, "[server]\nport = -1", overrides={"server": {"port": 1}})
    assert "tidegate.toml: server.port must be" in told


@pytest.mark.parametrize(
    ("file", "environ", "overrides", "url"),
    [
        ({"data": "/d"}, {}, {"broker": "memory:"}, "memory:"),
        ({"data": "/d"}, {"BROKER": "memory:"}, {}, "memory:"),
        ({"broker": "memory:"}, {"DATA": "/e"}, {}, "sqlite:////e/tidegate.sqlite"),
        ({"broker": "memory:"}, {"DATA": "/e"}, {"data": "/f"}, "sqlite:////f/tidegate.sqlite"),
        ({"broker": "memory:"}, {"DATA": "/e"}, {"broker": "nats://n"}, "nats://n"),
        ({"broker": "nats://n"}, {}, {"data": None}, "nats://n"),
    ],
)
def test_broker_and_data_override_each_other(tmp_path, file, environ, overrides, url):
    text = "[gateway]\n" + "".join(f'{key} = "{value}"\n' for key, value in file.items())
    config = load(
        tmp_path,
        text,
        environ={f"TIDEGATE__GATEWAY__{key}": value for key, value in environ.items()},
        overrides={"gateway": overrides},
    )
    assert config.gateway.broker_url == url


def test_broker_and_data_of_one_source_are_refused(tmp_path):
    told = refusal(tmp_path, '[gateway]\nbroker = "memory:"\ndata = "d"')
    assert told.endswith("tidegate.toml: gateway.data: give broker or data, not both")


def test_data_folder_is_relative_to_the_file(tmp_path, monkeypatch):
    monkeypatch.chdir("/")
    assert load(tmp_path, '[gateway]\ndata = "d"').gateway.data == str(tmp_path / "d")
    assert load(tmp_path, '[gateway]\ndata = "/d"').gateway.data == "/d"
    assert load(tmp_path, '[server]\ntls_key = "k"').server.tls_key == str(tmp_path / "k")
    given = {"TIDEGATE__GATEWAY__DATA": "d"}
    assert load(tmp_path, "", environ=given).gateway.data == "d"
    assert load(tmp_path, "", overrides={"gateway": {"data": "d"}}).gateway.data == "d"


# -- the token ---------------------------------------------------------------------------


@pytest.mark.parametrize("source", ["file", "environ", "overrides"])
def test_a_token_is_read_from_the_variable_that_it_names(tmp_path, source):
    text = '[server]\ntoken = "env:APP_TOKEN"' if source == "file" else ""
    environ = {"APP_TOKEN": "s3cret"}
    if source == "environ":
        environ["TIDEGATE__SERVER__TOKEN"] = "env:APP_TOKEN"
    overrides = {"server": {"token": "env:APP_TOKEN"}} if source == "overrides" else None
    config = load(tmp_path, text, environ=environ, overrides=overrides)
    assert config.server.token == "s3cret"


def test_a_token_that_starts_like_a_reference_is_not_followed_twice(tmp_path):
    config = load(tmp_path, '[server]\ntoken = "env:A"', environ={"A": "env:B", "B": "b"})
    assert config.server.token == "env:B"


def test_overridden_env_reference_is_not_resolved(tmp_path):
    config = load(
        tmp_path, '[server]\ntoken = "env:GONE"', overrides={"server": {"token": "t0ken"}}
    )
    assert config.server.token == "t0ken"


@pytest.mark.parametrize(
    ("environ", "problem"),
    [
        ({}, "the environment variable APP_TOKEN is not set"),
        ({"APP_TOKEN": ""}, "the environment variable APP_TOKEN is not set"),
        ({"APP_TOKEN": "s3 cret"}, "the environment variable APP_TOKEN is not visible ASCII"),
    ],
)
def test_invalid_token_variable_is_reported(tmp_path, environ, problem):
    told = refusal(tmp_path, '[server]\ntoken = "env:APP_TOKEN"', environ=environ)
    assert f"tidegate.toml: server.token: {problem}" in told
    assert "cret" not in told


@pytest.mark.parametrize("token", ["env:", "env:s3cret/x", "env:1s3cret"])
def test_invalid_env_reference_is_not_shown(tmp_path, token):
    told = refusal(tmp_path, f'[server]\ntoken = "{token}"')
    assert told.endswith("server.token: env: must be followed by a variable name")


def test_a_traceback_shows_no_secret_of_a_broken_file(tmp_path):
    path = file_of(tmp_path, '[server]\ntoken = "s3cret"\nport = = 1')
    with pytest.raises(ConfigError) as caught:
        load_config(path, environ={})
    assert "s3cret" not in "".join(traceback.format_exception(caught.value))


# -- namespaces --------------------------------------------------------------------------


def test_namespace_options_fall_back_to_defaults(tmp_path):
    config = load(
        tmp_path,
        """
        [namespaces.default]
        [namespaces.price]
        recovery = "latest"
        slow = "conflate"
        snapshot = "stored"
        idempotency_ttl = "2d"
        """,
        environ={"TIDEGATE__NAMESPACES__JOB__HISTORY_SIZE": "0"},
    )
    assert config.namespaces == (
        Namespace(name="default"),
        Namespace(
            name="price",
            recovery="latest",
            slow="conflate",
            snapshot="stored",
            idempotency_ttl=172_800.0,
        ),
        Namespace(name="job", history_size=0),
    )


@pytest.mark.parametrize("name", ["", "a:b", "ä", "a b", "x" * 201])
def test_invalid_namespace_name_is_rejected(tmp_path, name):
    told = refusal(tmp_path, f'[namespaces."{name}"]')
    assert "a namespace's name must be 1 to 200 of A-Z a-z 0-9 . _ ~ @" in told
    assert "tidegate.toml: namespaces." in told
    assert len(told) < len(str(tmp_path)) + 400


# -- secrets of access ---------------------------------------------------------------------


def test_access_secrets_can_reference_the_environment(tmp_path):
    text = """
        [access]
        jwt_key = "env:KEY"
        ticket_key = "env:TICKETS"
        api_keys = ["env:ONE", "%s"]
    """
    environ = {"KEY": "k" * 32, "TICKETS": "t" * 32, "ONE": "1" * 32}
    access = load(tmp_path, text % ("2" * 32), environ=environ).access
    assert (access.jwt_key, access.ticket_key) == ("k" * 32, "t" * 32)
    assert access.api_keys == ("1" * 32, "2" * 32)
    assert access.is_set
    assert not load_config(environ={}).access.is_set


@pytest.mark.parametrize(
    "text",
    [
        'jwt_key = "s3cret"',
        'ticket_key = "s3cret"',
        'api_keys = ["s3cret"]',
        'api_keys = ["sha256:s3cret"]',
        'webhook = "s3cret"',
        'jwks_url = "ftp://s3cret"',
        'jwt_key = "env:SHORT"',
        'api_keys = ["env:SHORT"]',
    ],
)
def test_access_errors_hide_the_secret(tmp_path, text):
    told = refusal(tmp_path, f"[access]\n{text}", environ={"SHORT": "s3cret"})
    assert "tidegate.toml: access." in told
    assert "32" in told or "http" in told
    assert "s3cret" not in told


def test_an_empty_setting_is_named_as_such():
    with pytest.raises(ConfigError, match=r"access\.issuer is empty; remove it"):
        load_config(environ={}, overrides={"access": {"issuer": ""}})
