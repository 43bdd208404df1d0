"""A relay whose live target is a gateway's HTTP API, behind the fault proxy."""

from contextlib import ExitStack

import pytest

from tests.recovery.faults import Server
from tests.support.servers import eventually, serve_app
from tidegate import EventBus
from tidegate.events import RawEvent
from tidegate.events.sql import upgrade
from tidegate.events.transports import LiveTransport, OutboxTransport
from tidegate.server import ServerSettings, create_app


@pytest.mark.parametrize(
    "fault", ["refused", "closed_while_idle", pytest.param("silent", marks=pytest.mark.long)]
)
async def test_the_relay_reports_a_fault_and_resumes(fault, tmp_path):
    await upgrade(database := f"sqlite:///{tmp_path}/app.db")
    app = create_app(ServerSettings(dev=True))
    gateway = app.state.gateway
    with ExitStack() as stack:
        node = stack.enter_context(serve_app(app))
        server = Server(stack, str(node))
        bus = EventBus(
            routes=[{"pattern": "*", "transports": ["outbox", "live"], "channel": "a"}],
            transports=[OutboxTransport(database), LiveTransport(url=server.url)],
        )
        faults = bus.inspector.health.faults

        def count():
            return len(node.call(lambda: gateway.history("a")).publications)

        async with bus:
            await bus.publish(RawEvent("paid", 1))
            await eventually(count, 60)
            with getattr(server, fault)():
                await bus.publish(RawEvent("paid", 2))
                if fault != "closed_while_idle":
                    await eventually(lambda: "relay to live" in [f.part for f in faults()], 60)
            await eventually(lambda: count() > 1 and not faults(), 60)
        assert count() == 2
