"""Without TLS options, Tidegate encrypts whenever a MySQL server offers it."""

import asyncio
import shutil
import tempfile
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
import sqlalchemy as sa

from tests.support.certificates import make_certificate
from tests.support.databases import mariadb_server
from tests.support.servers import eventually
from tidegate.backends.sql.database import Database
from tidegate.errors import DatabaseUnavailable

pytestmark = pytest.mark.backends
CIPHER = "SHOW SESSION STATUS LIKE 'Ssl_cipher'"


@pytest.fixture(scope="module")
def mariadb_with_tls():
    folder = Path(tempfile.mkdtemp())
    try:
        certificate, key = make_certificate(folder)
        for path in folder, certificate, key:
            path.chmod(0o755)  # the server may run as another user
        with mariadb_server(f"--ssl-cert={certificate}", f"--ssl-key={key}") as server:
            yield server
    finally:
        shutil.rmtree(folder)


@pytest.fixture(params=["mariadb_with_tls", pytest.param("mysql", marks=pytest.mark.long)])
def url(request):
    return request.getfixturevalue(request.param).create_database()


class Proxy:
    """Leads to the server at `port`. It can drop the responses, or damage a TLS handshake."""

    def __init__(self, port):
        self.port = port
        self.connections = 0
        self.open_connections = 0
        self.is_silent = False
        self.breaks_tls = False

    @asynccontextmanager
    async def run(self):
        async with await asyncio.start_server(self._accept, "127.0.0.1", 0) as server:
            yield f"mysql://root@127.0.0.1:{server.sockets[0].getsockname()[1]}/mysql"
            await eventually(lambda: not self.open_connections)

    async def _accept(self, reader, writer):
        self.connections += 1
        self.open_connections += 1
        from_server, to_server = await asyncio.open_connection("127.0.0.1", self.port)
        await asyncio.gather(self._copy(reader, to_server), self._copy(from_server, writer))
        self.open_connections -= 1

    async def _copy(self, reader, writer):
        with suppress(OSError):
            while data := await reader.read(65536):
                if self.breaks_tls and data.startswith(b"\x16\x03"):
                    break
                if not self.is_silent:
                    writer.write(data)
        writer.close()


async def is_encrypted(database):
    """Ask on a new connection."""
    try:
        async with database.connect() as connection:
            return bool((await connection.exec_driver_sql(CIPHER)).one()[1])
    finally:
        await database.close()


@pytest.mark.parametrize("query", ["", "ssl-mode=PREFERRED", "ssl-mode=DISABLED"])
async def test_both_drivers_encrypt_unless_it_is_disabled(url, query):
    database = Database(f"{url}?{query}")
    expected = "DISABLED" not in query
    assert await is_encrypted(database) == expected
    engine = database.create_sync_engine()
    with engine.connect() as connection:
        assert bool(connection.exec_driver_sql(CIPHER).one()[1]) == expected
    engine.dispose()
    await database.close()


async def test_a_server_without_tls_is_remembered_until_it_offers_tls(mariadb, mariadb_with_tls):
    proxy = Proxy(mariadb.port)
    async with proxy.run() as url:
        database = Database(url)
        for _ in range(3):
            assert not await is_encrypted(database)
        assert proxy.connections == 4
        proxy.port = mariadb_with_tls.port
        assert await is_encrypted(database)


async def test_a_failed_handshake_does_not_lead_to_plaintext(mariadb_with_tls):
    proxy = Proxy(mariadb_with_tls.port)
    proxy.breaks_tls = True
    async with proxy.run() as url:
        with pytest.raises(DatabaseUnavailable):
            await is_encrypted(Database(url))
    assert proxy.connections == 1


async def test_a_close_does_not_wait_for_a_silent_server(mariadb_with_tls, monkeypatch):
    monkeypatch.setattr(asyncio.constants, "SSL_SHUTDOWN_TIMEOUT", 3600)
    proxy = Proxy(mariadb_with_tls.port)
    async with proxy.run() as url:
        database = Database(url)
        async with database.connect():
            pass
        proxy.is_silent = True
        async with asyncio.timeout(20):
            await database.close()


async def test_an_option_file_still_has_the_server_verified(url, tmp_path):
    options = tmp_path / "my.cnf"
    url = sa.make_url(url).update_query_dict({"read_default_file": str(options)})
    options.write_text("[client]\ndefault-character-set = utf8mb4\n")
    assert await is_encrypted(Database(str(url)))
    other_authority, _ = make_certificate(tmp_path)
    options.write_text(f"[client]\nssl-ca = {other_authority}\n")
    with pytest.raises(DatabaseUnavailable, match="certificate"):
        await is_encrypted(Database(str(url)))
