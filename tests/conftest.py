"""Settings and fixtures shared by all tests. Servers start on first use."""

import gc
import os
import shutil
import signal
import sys
import tempfile
from collections import Counter
from pathlib import Path

import certifi
import pytest
from hypothesis import HealthCheck, settings

from tests.support.certificates import make_certificate

pytest_plugins = ["tests.support.leaks", "tests.support.tiers"]

# These Hypothesis checks would fail on a busy machine or with an unlucky seed.
settings.register_profile(
    "shared",
    max_examples=25,
    deadline=None,
    derandomize=False,  # CI=true would turn it on and override --hypothesis-seed
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.filter_too_much],
)
settings.register_profile("long", settings.get_profile("shared"), max_examples=250)
settings.load_profile("shared")

# A shell's background job ignores SIGINT, and the servers under test would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

# Without a bytecode cache, each of hundreds of subprocesses would compile Tidegate again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# With this variable, Typer colors its help even in a pipe.
os.environ.pop("GITHUB_ACTIONS", None)

# Debian installs nginx here, which is not on an ordinary user's PATH.
os.environ["PATH"] = os.pathsep.join([*os.get_exec_path(), "/usr/sbin"])

# With the default threshold, collections take much of the time of imports and SQL compilation.
gc.set_threshold(50_000)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items):
    """Start with the files that have few tests. They are the slowest, and would finish alone."""
    counts = Counter(item.path for item in items)
    items.sort(key=lambda item: counts[item.path])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    """Escape lone surrogates in captured output, which would crash a pytest-xdist worker."""
    report = yield
    report.sections = [
        (title, text.encode(errors="backslashreplace").decode()) for title, text in report.sections
    ]
    return report


@pytest.fixture(scope="session")
def anyio_backend():
    return "asyncio"


@pytest.fixture(scope="session", autouse=True)
def small_trust_store(tmp_path_factory):
    """Spare each httpx client 0.1 s of parsing public CA certificates that no test needs."""
    certificate, _ = make_certificate(tmp_path_factory.mktemp("trust"))
    with pytest.MonkeyPatch.context() as patch:
        if "SSL_CERT_FILE" in os.environ and "PIP_CERT" not in os.environ:
            patch.setenv("PIP_CERT", os.environ["SSL_CERT_FILE"])  # pip still needs the real one.
        patch.setenv("SSL_CERT_FILE", str(certificate))
        patch.setattr(certifi, "where", lambda: str(certificate))
        yield


@pytest.fixture(autouse=True)
def long_poll_timeout(request):
    """Give WSGI polls in this process 60 s, unless the test is marked `poll_deadline`.

    The first poll starts the service. On a busy machine that exceeds the 2 s that a poll may take.
    """
    # The `monkeypatch` fixture would make every test's patches outlast its other fixtures.
    with pytest.MonkeyPatch.context() as patch:
        if not request.node.get_closest_marker("poll_deadline"):
            patch.setattr("tidegate.live.wsgi.polling.POLL_TIMEOUT", 60.0)
        yield


@pytest.fixture(scope="session")
def postgres():
    """A shared PostgreSQL server. A test that stops it must start it again."""
    from tests.support.databases import postgres_server

    with postgres_server() as server:
        # Otherwise it keeps visiting the databases of finished tests.
        server.execute("ALTER SYSTEM SET autovacuum = off")
        server.execute("SELECT pg_reload_conf()")
        yield server


@pytest.fixture(scope="session")
def postgres18():
    """A shared PostgreSQL 18 server, for tests marked `backends`."""
    from tests.support.databases import postgres18_server

    with postgres18_server() as server:
        yield server


@pytest.fixture(scope="session")
def mariadb():
    """A shared MariaDB server, for tests marked `backends`."""
    from tests.support.databases import mariadb_server

    with mariadb_server() as server:
        yield server
    _delete_history_files(server.port)


@pytest.fixture(scope="session")
def mysql():
    """A shared MySQL 8 server, for tests marked `long`."""
    from tests.support.databases import mysql_server

    with mysql_server() as server:
        yield server
    _delete_history_files(server.port)


def _delete_history_files(port):
    """Delete what the default broker has stored for the databases of a MySQL server."""
    for folder in Path(tempfile.gettempdir()).glob(f"tidegate-{os.geteuid()}/*-{port}-*"):
        shutil.rmtree(folder)


@pytest.fixture
def postgres_url(postgres):
    """The URL of an empty PostgreSQL database, which is dropped after the test."""
    with postgres.temporary_database() as url:
        yield url


@pytest.fixture(
    params=[
        "sqlite",
        "postgresql",
        pytest.param("mariadb", marks=pytest.mark.backends),
        pytest.param("mysql", marks=pytest.mark.long),
    ]
)
def database_url(request, tmp_path):
    """The URL of an empty database of each kind. Parametrize indirectly to select kinds."""
    if request.param == "sqlite":
        yield f"sqlite:///{tmp_path / 'database.db'}"
    elif request.param == "postgresql":
        with request.getfixturevalue("postgres").temporary_database() as url:
            yield url
    else:
        yield request.getfixturevalue(request.param).create_database()


@pytest.fixture
def redis_url():
    """The URL of a Redis server started for this test."""
    from tests.support.redis_servers import redis_server

    with redis_server() as server:
        yield server.url
