"""PostgreSQL connections follow libpq's options, variables and files, as psycopg's do."""

import asyncio
import codecs
import os
import shutil
import ssl
from pathlib import Path

import asyncpg
import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from tests.support.certificates import make_certificate
from tests.support.databases import pgbouncer, postgres_server
from tests.support.postgres_servers import query
from tests.support.servers import wait_until
from tidegate.backends.postgres.listen_url import add_listen_url, read_listen_url
from tidegate.backends.postgres.session import Session
from tidegate.backends.sql.database import Database
from tidegate.backends.sql.engines import build_engine_url
from tidegate.errors import DatabaseUnavailable, TidegateError
from tidegate.live.service import LiveService

pytestmark = pytest.mark.slow

SESSION = (
    "SELECT current_database(), current_user, current_setting('search_path'), "
    "(SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid())"
)


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith("PG")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PGSYSCONFDIR", str(tmp_path))
    return tmp_path


@pytest.fixture(scope="module")
def server():
    """A server with TLS. `app` logs in with a password, and `holder` with a certificate."""
    with postgres_server() as server:
        url = f"postgresql://postgres@127.0.0.1:{server.port}/postgres"
        data = Path(query(url, "SHOW data_directory")[0][0])
        server.certificate, server.key = make_certificate(data)
        server.key.chmod(0o600)
        shutil.chown(server.key, data.stat().st_uid)
        (data / "pg_hba.conf").write_text(
            "host all app all md5\n"
            "hostssl all holder all trust clientcert=verify-ca\n"
            "host all postgres all trust\n"
        )
        for statement in (
            "CREATE ROLE app LOGIN PASSWORD 'a:b%c'",
            "CREATE ROLE holder LOGIN",
            "CREATE DATABASE shop",
            f"ALTER SYSTEM SET ssl_cert_file = '{server.certificate}'",
            f"ALTER SYSTEM SET ssl_ca_file = '{server.certificate}'",
            f"ALTER SYSTEM SET ssl_key_file = '{server.key}'",
            "ALTER SYSTEM SET ssl = on",
            "SELECT pg_reload_conf()",
        ):
            server.execute(statement)
        wait_until(lambda: query(url, SESSION)[0][3])
        yield server


async def fetch(url, statement=SESSION):
    """Return the row that Tidegate's async and sync connections both read."""
    database = Database(url)
    try:
        async with database.connect() as connection:
            row = (await connection.exec_driver_sql(statement)).one()
        engine = database.create_sync_engine()
        with engine.connect() as connection:
            assert connection.exec_driver_sql(statement).one() == row
        engine.dispose()
    finally:
        await database.close()
    return tuple(row)


@pytest.mark.parametrize(
    ("url", "variables"),
    [
        ("postgres@{up}/shop", {"PGOPTIONS": "-c search_path=a"}),
        ("postgres@{up}/shop?options=-csearch_path%3Db", {"PGOPTIONS": "-c search_path=a"}),
        ("postgres@{up}/postgres?dbname=shop", {}),
        ("postgres@localhost:{port}/shop?hostaddr=127.0.0.1", {"PGSSLMODE": "disable"}),
        ("postgres@/shop?port={port}", {"PGHOSTADDR": "127.0.0.1"}),
        ("", {"PGHOST": "127.0.0.1", "PGPORT": "{port}", "PGUSER": "app", "PGDATABASE": "shop"}),
        ("", {"PGSERVICE": "shop", "PGDATABASE": "postgres"}),
        ("?service=shop", {"PGSERVICE": "other"}),
        ("/postgres?service=shop&user=postgres", {}),
        ("?service=system", {}),
        ("?service=system", {"PGSERVICEFILE": "{home}/pg_service.conf"}),
        ("app@localhost:{port}/postgres?hostaddr=127.0.0.1&sslmode=verify-full", {}),
        ("postgres@{up}/shop?require_auth=none&sslcertmode=disable&gssdelegation=0", {}),
        ("postgres@{up}/shop?sslcrldir={home}&sslrootcert={home}/none&sslmode=require", {}),
        ("postgres@{up}/shop", {"PGSSLROOTCERT": "system", "SSL_CERT_FILE": "{ca}"}),
        ("holder@{up}/shop?sslrootcert=system&sslcert={ca}", {"SSL_CERT_FILE": "{ca}"}),
        ("holder@{up}/shop?sslmode=verify-ca", {"PGSSLCERT": "{ca}"}),
    ],
)
async def test_session_equals_psycopgs(server, home, monkeypatch, url, variables):
    port = server.port
    address = f"host=127.0.0.1\nport={port}\nuser=app\npassword=a:b%c\n"
    (home / ".pg_service.conf").write_text(
        f"# ours\n[other]\n{address}\n\n[shop]\n{address}  dbname=shop\ndbname=second\n"
        "options=-c search_path=a,b\n[shop]\nsslmode=disable\n"
    )
    (home / "pg_service.conf").write_text(f"[system]\n{address}dbname=postgres\n")
    (home / ".pgpass").write_text(
        f"127.0.0.1:{port}:shop:app:a\\:b%c\nlocalhost:*:postgres:app:a\\:b%c\n*:*:*:*:wrong\n"
    )
    (home / ".pgpass").chmod(0o600)
    (home / ".postgresql").mkdir()
    shutil.copy(server.certificate, home / ".postgresql/root.crt")
    shutil.copy(server.key, home / ".postgresql/postgresql.key")
    values = {"up": f"127.0.0.1:{port}", "port": port, "home": home, "ca": server.certificate}
    for name, value in variables.items():
        monkeypatch.setenv(name, value.format(**values))
    url = f"postgresql://{url.format(**values)}"
    assert await fetch(url) == query(url, SESSION)[0]


async def test_certificates_are_verified(server, home):
    url = f"postgresql://postgres@/shop?hostaddr=127.0.0.1&port={server.port}"
    stranger, _ = make_certificate(home)
    for options, problem in {
        f"host=db.invalid&sslmode=verify-full&sslrootcert={server.certificate}": "mismatch",
        f"sslmode=require&sslrootcert={stranger}": "certificate verify failed",
        "sslrootcert=system": "certificate verify failed",
        "sslmode=verify-ca": "needs the root certificate",
        "sslmode=require&ssl_min_protocol_version=1": "TLS version '1' is unknown",
    }.items():
        with pytest.raises(DatabaseUnavailable, match=problem):
            await fetch(f"{url}&{options}")


@pytest.mark.parametrize("mark", [b"", codecs.BOM_UTF8])
async def test_service_file_from_windows(server, home, mark):
    lines = f"[shop]\r\nhost=127.0.0.1\r\nport={server.port}\r\nuser=postgres\r\ndbname=shop"
    (home / ".pg_service.conf").write_bytes(mark + lines.encode())
    assert (await fetch("postgresql://?service=shop"))[0] == "shop"


async def test_service_errors_name_the_file(home):
    (home / ".pg_service.conf").write_text("[shop]\npassword = hunter2\n")
    with pytest.raises(DatabaseUnavailable, match=r"'shp' is not defined in .*\.pg_service"):
        await fetch("postgresql://?service=shp")
    with pytest.raises(DatabaseUnavailable, match="line 2 of the service file") as raised:
        await fetch("postgresql://?service=shop")
    assert "hunter2" not in str(raised.value)


async def test_application_name(postgres_url, monkeypatch):
    show = "SHOW application_name"
    assert await fetch(postgres_url, show) == ("tidegate",)
    assert await fetch(f"{postgres_url}?options=-capplication_name%3Da", show) == ("a",)
    monkeypatch.setenv("PGAPPNAME", "b")
    assert await fetch(postgres_url, show) == ("b",)
    assert await fetch(f"{postgres_url}?application_name=c", show) == ("c",)


async def test_an_asyncpg_url_ignores_pgoptions(postgres_url, monkeypatch):
    monkeypatch.setenv("PGOPTIONS", "-c search_path=a")
    database = Database(postgres_url.replace("postgresql:", "postgresql+asyncpg:"))
    async with database.connect() as connection:
        assert (await connection.exec_driver_sql("SHOW search_path")).scalar() != "a"
    await database.close()


@pytest.mark.parametrize(
    ("variable", "value", "schemas", "expected"),
    [
        ("PGOPTIONS", "-c search_path=shop", ["public"], "public"),
        ("PGOPTIONS", "-c search_path=shop", ["public", "shop"], "shop"),
        ("PGOPTIONS", "-c search_path=shop", ["other"], "shop"),
        ("PGOPTIONS", "-c search_path=shop", [], "shop"),
        ("PGOPTIONS", "-c unknown=1", ["public"], "public"),
        ("PGSERVICE", "undefined", [], "public"),
        ("PGSERVICE", "reports", [], "public"),
    ],
)
async def test_variables_for_another_database(
    postgres_url, home, monkeypatch, variable, value, schemas, expected
):
    (home / ".pg_service.conf").write_text("[reports]\nhost=/none\noptions=-c search_path=shop\n")
    engine = sa.create_engine(postgres_url.replace("postgresql:", "postgresql+psycopg:"))
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE SCHEMA shop; CREATE SCHEMA other")
        for schema in schemas:
            connection.exec_driver_sql(f"CREATE TABLE {schema}.tidegate_broker_schema ()")
    engine.dispose()
    monkeypatch.setenv(variable, value)
    database = Database(postgres_url)
    try:
        async with database.connect() as first, database.connect() as second:
            for opened in first, second:
                assert await opened.scalar(sa.select(sa.func.current_schema())) == expected
    finally:
        await database.close()
        monkeypatch.delenv(variable)  # the connection that drops the database would read it


async def test_database_name_with_a_percent_sign(server):
    server.execute('CREATE DATABASE "a%20b#"')
    url = sa.URL.create("postgresql", "postgres", None, "127.0.0.1", server.port, "a%20b#")
    assert (await fetch(url.render_as_string()))[0] == "a%20b#"


@pytest.mark.backends
async def test_role_behind_a_pooler(server):
    with pgbouncer(f"postgresql://postgres@127.0.0.1:{server.port}/shop") as pooled:
        database = Database(f"{pooled}?role=app")
        async with database.connect() as connection:
            assert (await connection.exec_driver_sql("SELECT current_user")).scalar() == "app"
        await database.close()


async def test_an_engines_tls_context_and_password_function(server):
    context = ssl.create_default_context(cafile=server.certificate)
    engine = create_async_engine(
        f"postgresql+asyncpg://app@127.0.0.1:{server.port}/shop",
        connect_args={"ssl": context, "password": lambda: "a:b%c"},
    )
    database = Database(build_engine_url(engine.sync_engine))
    async with database.connect() as connection:
        assert (await connection.exec_driver_sql(SESSION)).one()[1::2] == ("app", True)
    await database.close()


@pytest.mark.parametrize("broker", [None, "memory:"])
async def test_a_refused_login_names_its_cause(server, broker):
    engine = sa.create_engine(f"postgresql+psycopg://app@127.0.0.1:{server.port}/shop")
    with pytest.raises(TidegateError, match="password authentication failed") as caught:
        await LiveService(build_engine_url(engine), broker=broker).start()
    assert "SELECT" not in str(caught.value)


async def test_listen_url_gets_the_tls_settings_unless_it_has_its_own(server):
    def resolve(listen_url):
        return read_listen_url(sa.make_url(add_listen_url(pooled, listen_url)))

    tls = f"sslmode=require&sslcert={server.certificate}&sslkey={server.key}"
    pooled = f"postgresql://holder@127.0.0.1:1/shop?{tls}"
    direct = f"postgresql://holder@127.0.0.1:{server.port}/shop"
    assert (await fetch(resolve(direct)))[1::2] == ("holder", True)
    assert resolve(f"{direct}?sslmode=disable") == f"{direct}?sslmode=disable"
    pooled = "postgresql://holder@127.0.0.1:1/shop?sslmode=disable"
    assert resolve(direct) == direct


async def test_a_cancelled_type_lookup_leaves_the_session_usable(postgres_url):
    with_array = "SELECT $1::int8[]"
    database = Database(postgres_url)
    session = await Session.borrow(database)
    try:
        await session.configure({"lock_timeout": "50ms"})
        with psycopg.connect(postgres_url) as blocker:
            await asyncio.to_thread(blocker.execute, "LOCK pg_range")  # the lookup reads it
            with pytest.raises(asyncpg.LockNotAvailableError):
                await session.fetch(with_array, [[1]], reuse=True)
        assert await session.fetch(with_array, [[1]], reuse=True) == [([1],)]
    finally:
        await session.discard()
        await database.close()
