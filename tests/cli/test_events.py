import pytest

CONFIG = """
[[events.routing]]
pattern = "page.*"
transports = ["memory"]
"""


@pytest.fixture
def config(tmp_path):
    path = tmp_path / "tidegate.toml"
    path.write_text(CONFIG)
    return path


def test_routes_lists_the_routes(cli, config):
    done = cli("events", "routes", "--config", config)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout == "page.*             memory\ndefault_transport  memory\n"


def test_explain_shows_the_matching_route(cli, config):
    done = cli("events", "explain", "page.viewed", "--config", config)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.splitlines() == [
        "page.viewed: the route of 'page.*' matches first, and names memory",
        "a publish goes to memory",
        "it cannot be published in a transaction",
        "subscribers are attached to memory",
    ]


@pytest.mark.slow
def test_custom_transport_can_be_named(cli, config):
    config.write_text(CONFIG.replace('["memory"]', '["kafka", "memory"]'))
    done = cli("events", "routes", "--config", config)
    assert done.stderr.endswith("if the program gives it to its bus, add --transport kafka\n")
    options = ("--config", config, "--transport", "kafka", "--transport", "other")
    done = cli("events", "routes", *options)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout == "page.*             kafka, memory\ndefault_transport  memory\n"
    done = cli("events", "explain", "page.viewed", *options)
    assert done.stdout.splitlines() == [
        "page.viewed: the route of 'page.*' matches first, and names kafka, memory",
        "a publish goes to kafka, memory",
        "only the program knows what kafka can do: bus.inspector.explain",
    ]
    assert "attached to memory" in cli("events", "explain", "order.paid", *options).stdout


def test_config_falls_back_to_environment(cli):
    done = cli("events", "explain", "page.viewed")
    assert done.returncode == 0
    assert "default_transport is memory" in done.stdout
    done = cli("events", "routes", TIDEGATE__EVENTS__DEFAULT_TRANSPORT="kafka")
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.startswith("tidegate: there is no transport 'kafka'")


@pytest.mark.parametrize(
    ("content", "event_type", "problem"),
    [
        (CONFIG, "page viewed", "an event type must be 1 to 115"),
        ("[events]\ncolour = 1", "a", "there is no key colour"),
        ('[events]\ndefault_transport = "kafka"', "a", "there is no transport 'kafka'"),
        (CONFIG.replace("page.*", "page.["), "a", "pattern 'page.[' ends too early"),
        ("[events.transports.outbox]\nenabled = true", "a", "needs a database"),
    ],
)
def test_errors_are_one_line(cli, config, content, event_type, problem):
    config.write_text(content)
    done = cli("events", "explain", event_type, "--config", config)
    assert (done.returncode, done.stdout) == (2, "")
    assert problem in done.stderr
    assert done.stderr.count("\n") == 1
    assert done.stderr.count(str(config)) == (problem != "an event type must be 1 to 115")


def test_variable_error_names_the_variable(cli, config):
    done = cli("events", "routes", "--config", config, TIDEGATE__EVENTS__COLOUR="1")
    assert done.returncode == 2
    assert done.stderr.startswith("tidegate: TIDEGATE__EVENTS__COLOUR: there is no key colour")


@pytest.mark.slow
def test_the_commands_have_their_help(cli):
    done = cli("events", "--help")
    assert done.returncode == 0
    assert "routes" in done.stdout
    assert "explain" in done.stdout
