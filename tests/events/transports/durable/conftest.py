import pytest

from tests.events.outbox.support import create_tables
from tests.events.transports.durable.support import NatsBackend, RedisBackend
from tests.support.nats_servers import nats_server
from tests.support.redis_servers import redis_server


@pytest.fixture
def redis():
    with redis_server() as server:
        yield RedisBackend(server)


@pytest.fixture
def nats():
    with nats_server("max_payload: 2MB") as server:
        yield NatsBackend(server)


@pytest.fixture(params=["redis", pytest.param("nats", marks=pytest.mark.backends)])
def backend(request):
    """Each durable transport, by the name of its fixture."""
    return request.getfixturevalue(request.param)


@pytest.fixture
async def url(database_url):
    return await create_tables(database_url)


@pytest.fixture
async def sqlite_url(tmp_path):
    return await create_tables(f"sqlite:///{tmp_path}/events.db")
