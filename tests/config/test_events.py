import pytest

from tidegate.config import load_config
from tidegate.config.events import Route
from tidegate.errors import ConfigError


def load(tmp_path, text, **options):
    path = tmp_path / "tidegate.toml"
    path.write_text(text, "utf-8")
    return load_config(path, **{"environ": {}, **options}).events


def refusal(**events):
    with pytest.raises(ConfigError) as caught:
        load_config(environ={}, overrides={"events": events})
    return str(caught.value)


def test_nested_sections_are_parsed(tmp_path):
    text = """
        [events]
        source = "shop"
        [events.transports.memory]
        full_policy = "block"
        [events.inbox]
        retention = "168h"
    """
    environ = {
        "TIDEGATE__EVENTS__ASYNC_WORKERS": "8",
        "TIDEGATE__EVENTS__TRANSPORTS__MEMORY__QUEUE_SIZE": "16",
    }
    events = load(tmp_path, text, environ=environ)
    assert (events.source, events.async_workers) == ("shop", 8)
    assert events.transports.memory.full_policy == "block"
    assert events.transports.memory.queue_size == 16
    assert events.inbox.retention == 7 * 86400


def test_rules_keep_their_order(tmp_path):
    text = """
        [[events.routing]]
        pattern = "user.*"
        transports = ["outbox", "redis_stream"]
        [[events.routing]]
        pattern = "*"
        transports = ["memory"]
    """
    routing = load(tmp_path, text).routing
    assert routing == (Route("user.*", ("outbox", "redis_stream")), Route("*", ("memory",)))
    # As a program may give them.
    again = load_config(environ={}, overrides={"events": {"routing": routing}})
    assert again.events.routing == routing


@pytest.mark.parametrize(
    "routing",
    [
        "memory",
        {"pattern": "*", "transports": ["memory"]},
        ["memory"],
        [{"pattern": "*"}],
        [{"pattern": "*", "transports": ["memory"], "sink": "x"}],
        [{"pattern": "", "transports": ["memory"]}],
        [{"pattern": "*", "transports": "memory"}],
        [{"pattern": "*", "transports": ["me mory"]}],
    ],
)
def test_invalid_routing_is_rejected(routing):
    assert refusal(routing=routing).startswith("events.routing must be a list of tables, each with")


def test_invalid_events_settings_are_rejected():
    assert refusal(colour=1).startswith("events: there is no key colour; the keys are source, ")
    assert refusal(inbx={}).endswith("did you mean inbox?")
    assert refusal(inbox=1) == "events.inbox must be a table"
    assert refusal(transports={"kafka": {}}) == (
        "events.transports: there is no key kafka; "
        "the keys are memory, outbox, redis_stream, jetstream, live"
    )
    assert refusal(transports={"memory": {"full_policy": "drop"}}) == (
        'events.transports.memory.full_policy must be "error" or "block" or "drop_oldest", '
        'not "drop"'
    )


@pytest.mark.parametrize(
    ("variable", "problem"),
    [
        ("EVENTS__ROUTING", "must be a list of tables"),
        ("EVENTS__TRANSPORTS__MEMORY__SIZE", "there is no key size"),
        ("EVENTS__TRANSPORTS__KAFKA__SIZE", "a setting is written"),
        ("EVENTS__INBOX", "there is no key inbox"),
    ],
)
def test_invalid_events_variables_are_rejected(variable, problem):
    with pytest.raises(ConfigError, match=problem):
        load_config(environ={f"TIDEGATE__{variable}": "1"})


def test_urls_are_read_from_the_environment_and_never_shown(tmp_path):
    text = '[events.database]\nurl = "env:APP_DATABASE"\n[events.nats]\nurl = "nats://u:s3cret@h"'
    environ = {"APP_DATABASE": "postgresql+asyncpg://u:s3cret@host/shop"}
    events = load(tmp_path, text, environ=environ)
    assert events.database.url == environ["APP_DATABASE"]
    assert "s3cret" not in repr(events)
    assert "s3cret" not in refusal(redis={"url": "http://u:s3cret@host"})
