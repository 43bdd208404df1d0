"""Errors and logs name a reached ``maxclients``, and do not blame it for other failures."""

import asyncio
from contextlib import ExitStack, contextmanager

import pytest
from redis import Redis

from tests.events.transports.durable.support import until
from tests.support.certificates import make_certificate
from tests.support.ports import free_port
from tests.support.redis_servers import HOST, redis_server
from tidegate import EventBus, Gateway
from tidegate.errors import BrokerUnavailable, TransportUnavailable
from tidegate.events import RawEvent

pytestmark = pytest.mark.slow


def make_bus(url):
    transports = {"redis_stream": {"enabled": True}}
    events = {"default_transport": "redis_stream", "redis": {"url": url}, "transports": transports}
    return EventBus.from_config({"events": events})


async def start(client):
    async with client:
        pass


@contextmanager
def no_free_slot(server):
    with Redis(HOST, server.port, protocol=2, single_connection_client=True) as admin:
        admin.config_set("maxclients", 1)
        yield admin
        admin.config_set("maxclients", 100)


@pytest.fixture(scope="module")
def tls_config(tmp_path_factory):
    certificate, key = make_certificate(tmp_path_factory.mktemp("tls"))
    return f"tls-key-file {key}", f"tls-cert-file {certificate}", "tls-auth-clients no"


@pytest.fixture(params=["plain", "password", "tls"])
def deployment(request):
    """A server, and its URL."""
    if request.param == "tls":
        port = free_port()
        config = (f"tls-port {port}", *request.getfixturevalue("tls_config"))
        with redis_server(*config) as server:
            yield server, f"rediss://{HOST}:{port}?ssl_cert_reqs=none"
    else:
        with redis_server("user app on >secret ~* &* +@all") as server:
            user = "app:secret@" if request.param == "password" else ""
            yield server, f"redis://{user}{HOST}:{server.port}"


@pytest.mark.parametrize("create", [Gateway, make_bus])
async def test_a_refused_start_names_the_limit(deployment, create):
    server, url = deployment
    with no_free_slot(server):
        for _ in range(10):  # whether the refusal overtakes the first write is a race
            with pytest.raises((BrokerUnavailable, TransportUnavailable), match="maxclients"):
                await start(create(url))


@pytest.mark.parametrize("create", [Gateway, make_bus])
async def test_a_refused_reconnection_names_the_limit(deployment, create, caplog):
    server, url = deployment
    async with create(url) as client:
        event = ("news", "added", 1) if create is Gateway else (RawEvent("news", 1),)
        with no_free_slot(server) as admin:
            admin.client_kill_filter(_type="normal")
            await asyncio.sleep(0.1)
            with pytest.raises((BrokerUnavailable, TransportUnavailable)):
                await client.publish(*event)  # it may still use a closed connection
            for _ in range(10):
                with pytest.raises((BrokerUnavailable, TransportUnavailable), match="maxclients"):
                    await client.publish(*event)
            await until(lambda: "maxclients" in caplog.text)


@pytest.mark.backends
async def test_a_cluster_node_names_the_limit():
    config = ("cluster-enabled yes", f"cluster-port {free_port()}")
    with redis_server(*config) as server, no_free_slot(server):
        for _ in range(10):
            with pytest.raises(BrokerUnavailable, match="maxclients"):
                await start(Gateway(f"redis+cluster://{HOST}:{server.port}"))


@pytest.mark.parametrize("mistake", ["closed port", "no TLS"])
async def test_other_failures_do_not_name_the_limit(tls_config, mistake):
    port = free_port()
    with ExitStack() as stack:
        if mistake == "no TLS":
            stack.enter_context(redis_server(f"tls-port {port}", *tls_config))
        with pytest.raises(BrokerUnavailable, match="Check the address") as caught:
            await start(Gateway(f"redis://{HOST}:{port}"))
    assert "maxclients" not in str(caught.value)
