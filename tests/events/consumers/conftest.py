import pytest

from tests.events.consumers.support import NatsBackend, RedisBackend
from tests.nats_servers import nats_server
from tests.redis_servers import redis_server
from tidegate.events.sql import upgrade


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
    await upgrade(database_url)
    return database_url


@pytest.fixture
async def sqlite_url(tmp_path):
    url = f"sqlite:///{tmp_path}/events.db"
    await upgrade(url)
    return url
