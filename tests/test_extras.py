"""A missing package is reported once, with a command that installs all that the feature needs."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

OPTIONAL = (
    "aiosqlite anyio asyncmy asyncpg greenlet httptools httpx jwt nats prometheus_client redis "
    "rich sqlalchemy starlette typer uvicorn uvloop"
)
BUS = (
    "import tidegate; tidegate.EventBus.from_config({'events': {"
    "'transports': {'outbox': {'enabled': True}}, "
    "'database': {'url': 'mysql:///shop'}, 'redis': {'url': 'redis://127.0.0.1:1'}}})"
)
LIVE_ON_POSTGRES = """
import sqlalchemy, tidegate
tidegate.Live(sqlalchemy.create_engine("postgresql+psycopg://127.0.0.1:1/app"))
"""


def run_without(modules, code, *arguments):
    """Return the last line of stderr."""
    hide = f"import sys; sys.modules.update(dict.fromkeys({modules.split()}))\n"
    command = [sys.executable, "-c", hide + code, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    return done.stderr.strip().rpartition("\n")[2]


@pytest.mark.parametrize(
    ("modules", "code", "package", "extras"),
    [
        (OPTIONAL, "from tidegate import Gateway", "starlette", "server"),
        (OPTIONAL, "from tidegate import HostedGateway", "starlette", "server"),
        (OPTIONAL, "from tidegate.gateway import Authorize", "starlette", "server"),
        (OPTIONAL, "from tidegate.events.transports import RelayInfo", "sqlalchemy", "sql"),
        (OPTIONAL, "from tidegate.integrations import ai_sdk", "starlette", "server"),
        (OPTIONAL, "from tidegate import StandaloneRuns", "starlette", "runs"),
        (f"{OPTIONAL} flask", "from tidegate import Live", "sqlalchemy", "fastapi"),
        (f"{OPTIONAL} flask fastapi litestar", "from tidegate import Live", "sqlalchemy", "live"),
        ("greenlet", "import flask; from tidegate import Live", "greenlet", "flask"),
        ("asyncpg", LIVE_ON_POSTGRES, "asyncpg", "postgres"),
        ("greenlet", "import tidegate.events.sql", "greenlet", "sql"),
        ("prometheus_client", "import tidegate.server.dashboard", "prometheus_client", "server"),
        (OPTIONAL, BUS, "sqlalchemy", "mysql,redis"),
    ],
    ids=lambda value: value[-20:],
)
def test_imports_name_the_whole_command(modules, code, package, extras):
    assert run_without(modules, code).endswith(
        f"MissingExtra: {package} is not installed; run: pip install 'tidegate[{extras}]'"
    )


@pytest.mark.parametrize(
    ("modules", "command", "extras"),
    [
        (OPTIONAL, "demo", "all"),
        (OPTIONAL, "serve --broker=redis://127.0.0.1:1", "cli,server,redis"),
        (OPTIONAL, "db upgrade --url postgres://127.0.0.1:1/shop", "cli,postgres"),
        ("sqlalchemy aiosqlite", "db upgrade --url sqlite:///shop.db", "sqlite"),
        ("sqlalchemy aiosqlite", "dlq list --url sqlite:///shop.db", "sqlite"),
    ],
    ids=lambda value: value[-20:],
)
def test_commands_name_the_whole_command(modules, command, extras):
    error = run_without(modules, "from tidegate.cli import main; main()", *command.split())
    assert error.endswith(f"pip install 'tidegate[{extras}]'")


def test_the_worker_names_the_extras_of_its_bus(tmp_path, monkeypatch):
    (tmp_path / "shop.py").write_text(BUS, "utf-8")
    monkeypatch.chdir(tmp_path)
    code = "from tidegate.cli import main; main()"
    error = run_without("sqlalchemy asyncmy", code, "worker", "shop:bus")
    assert error.endswith("pip install 'tidegate[mysql]'")
