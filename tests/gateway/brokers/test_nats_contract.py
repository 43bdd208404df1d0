"""The broker contract on one NATS server and on three, with faults injected into them."""

import asyncio

import pytest

from tests.support.nats_servers import nats_cluster, nats_server
from tidegate.gateway.brokers.nats import NatsBroker, history
from tidegate.testing import BrokerFaults, check_broker
from tidegate.testing.sinks import RecordingSink

pytestmark = pytest.mark.anyio


class NatsFaults(BrokerFaults):
    def __init__(self, nats):
        self.nats = nats

    async def kill(self):
        self.nats.kill()

    async def restart(self):
        await asyncio.to_thread(self.nats.restart)

    async def freeze(self):
        self.nats.freeze()

    async def thaw(self):
        self.nats.thaw()

    async def checkpoint(self):
        await asyncio.to_thread(self.nats.back_up)

    async def lose_tail(self):
        await asyncio.to_thread(self.nats.restore)

    async def trim(self, channel, keep):
        subject = f"tidegate.channels.log.{channel.replace('.', '%2E')}"
        self.nats.api("STREAM.PURGE.tidegate_channels", filter=subject, keep=keep)

    async def forget(self, channel):
        await self.trim(channel, 0)


async def create_stream(url):
    """A new stream's first election can tie, and then outlasts a broker's default timeout."""
    broker = NatsBroker(url, timeout=60)
    await broker.start(RecordingSink())
    await broker.stop()


@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "deploy",
    [
        pytest.param(nats_server, marks=pytest.mark.backends),
        pytest.param(nats_cluster, marks=pytest.mark.long),
    ],
)
@pytest.mark.parametrize("reads", ["searched", pytest.param("linked", marks=pytest.mark.matrix)])
async def test_contract(deploy, reads, monkeypatch):
    if reads == "linked":  # the contract's streams are so small that reads hardly follow links
        monkeypatch.setattr(history, "_LINK_COST", 1)
    with deploy() as nats:
        if deploy is nats_cluster:
            await create_stream(nats.url)
        report = await check_broker(
            lambda: NatsBroker(nats.url), faults=NatsFaults(nats), patience=30
        )
    # Keys expire by the server's clock; test_nats.py covers expiry.
    assert set(report.skipped.values()) == {
        "make_broker takes no clock",
        "the broker's history outlives it",
    }
