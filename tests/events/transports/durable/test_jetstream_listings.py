"""Nothing is concluded from a listing that lacks a consumer."""

import json
from dataclasses import dataclass, field

import pytest
from nats import connect

from tests.events.transports.durable.support import NatsBackend, item, make_bus, record, until
from tests.support.nats_servers import nats_server
from tidegate.errors import InvalidConfig, TransportUnavailable

pytestmark = pytest.mark.backends

ACCOUNTS = """
accounts { APP {
    jetstream: enabled
    users: [{user: app, password: app}]
    mappings { "$JS.API.CONSUMER.LIST.tidegate_events": listing }
} }
no_auth_user: app
"""
PAGE = 3


@dataclass
class Lister:
    """Lists a real server's consumers as a cluster does, with the faults that a test sets."""

    backend: NatsBackend
    silent: dict = field(default_factory=dict)  # the fault, by the start of the name
    silent_pages: float = float("inf")  # how many more pages have those faults
    after_first_page: object = None

    def call(self, operation, name="", **body):
        subject = f"CONSUMER.{operation}.tidegate_events.{name}".removesuffix(".")
        return self.backend.server.api(subject, **body)

    async def respond(self, request):
        offset = json.loads(request.data)["offset"]
        names = self.call("NAMES")["consumers"]
        page = {"total": len(names), "limit": PAGE, "consumers": [], "missing": [], "offline": {}}
        for name in names[offset : offset + PAGE]:
            state = self.call("INFO", name)
            fault = self.silent.get(name.partition("_")[0]) if self.silent_pages > 0 else None
            if fault is None:
                page["consumers"].append(state)
                continue
            page["missing"].append(name)
            if fault == "down":
                page["consumers"].append({"name": "", "config": state["config"]})
            elif fault == "unsupported":
                page["offline"][name] = "it needs a newer server"
        self.silent_pages -= 1
        if self.after_first_page:
            self.after_first_page()
            self.after_first_page = None
        await request.respond(json.dumps(page).encode())

    async def start(self, *groups, pattern="item", **settings):
        bus = make_bus(self.backend, **settings)
        for group in groups:
            record(bus, group, pattern)
        async with bus:
            pass

    def move_ahead(self):
        """Leave the only consumer as the restore of an older stream would."""
        [name] = self.call("NAMES")["consumers"]
        config = self.call("INFO", name)["config"] | {"opt_start_seq": 50}
        self.call("DELETE", name)
        self.call("CREATE", name, stream_name="tidegate_events", config=config)
        return name


@pytest.fixture
async def lister():
    with nats_server(accounts=ACCOUNTS) as server:
        lister = Lister(NatsBackend(server))
        async with await connect(server.url) as connection:
            await connection.subscribe("listing", cb=lister.respond)
            await connection.flush()
            yield lister


async def test_a_changed_pattern_waits_for_an_election(lister):
    await lister.start("billing")
    lister.silent = {"billing": "electing"}
    lister.silent_pages = 2
    with pytest.raises(InvalidConfig, match="would skip or repeat"):
        await lister.start("billing", pattern="it*", request_timeout=60)


@pytest.mark.parametrize("fault", ["electing", "down", "unsupported"])
async def test_a_consumer_that_stays_silent_holds_up_only_its_group(lister, fault):
    await lister.start("billing")
    lister.silent = {"billing": fault}
    with pytest.raises(TransportUnavailable, match=r"billing_item_\w+ did not respond"):
        await lister.start("billing", pattern="it*", request_timeout=1)
    await lister.start("audit", request_timeout=1)


async def test_a_removal_between_two_pages_hides_no_consumer(lister):
    await lister.start(*"abcdefg")
    lister.after_first_page = lambda: [lister.backend.delete_group(group) for group in "abc"]
    with pytest.raises(InvalidConfig, match="would skip or repeat"):
        await lister.start("d", pattern="it*")


async def test_a_publish_waits_until_a_silent_consumer_is_rewound(lister):
    await lister.start("billing")
    lister.move_ahead()
    lister.silent = {"billing": "electing"}
    async with make_bus(lister.backend, request_timeout=1) as bus:
        with pytest.raises(TransportUnavailable, match="did not respond"):
            await bus.publish(item(0))
        lister.silent = {}
        await bus.publish(item(1))
        seen = record(bus, "billing")
        await until(lambda: seen == [1])


async def test_an_offline_consumer_stops_no_publish_and_is_checked_later(lister):
    await lister.start("billing")
    name = lister.move_ahead()
    lister.silent = {"billing": "down"}
    async with make_bus(lister.backend) as bus:
        await bus.publish(item(1))
        with pytest.raises(TransportUnavailable, match="did not respond"):
            await bus.stream_inspector.streams()
        lister.silent = {}
        await until(
            lambda: lister.call("INFO", name).get("config", {}).get("opt_start_seq", 50) < 50
        )
