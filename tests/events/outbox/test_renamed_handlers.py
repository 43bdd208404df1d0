"""An unnamed handler that may be a renamed one is refused. "=NAME" is an explicit name."""

from functools import partial

import pytest

from tests.events.outbox.durable import make_bus, record
from tests.events.outbox.releases import build_release, collect, deploy, leave_jobs, until_stopped
from tests.events.outbox.support import by_default_on, item, until_status
from tests.events.transports.durable.support import until
from tidegate import EventBus
from tidegate.errors import InvalidConfig
from tidegate.events.transports import OutboxTransport

on_sqlite = by_default_on("sqlite")


async def list_names(url):
    async with make_bus(url, relay=False) as bus:
        return [handler.name for handler in (await bus.admin.status()).handlers]


@pytest.mark.parametrize(
    ("function", "pattern"), [("b.mail", "item"), ("b.mail", "it*"), ("a.mail", "it*")]
)
async def test_the_refusal_gives_the_name_that_keeps_the_jobs(url, function, pattern):
    await leave_jobs(url, "a.mail")
    with pytest.raises(InvalidConfig, match=r'pass name="a\.mail" to keep .* any other name='):
        await build_release(url, function, "=audit", pattern=pattern).start()
    assert await list_names(url) == ["a.mail"]  # nothing of the refused release collects jobs
    async with build_release(url, "=a.mail", "b.added", pattern=pattern) as bus:
        assert await collect(bus) == {"=a.mail": ["a.mail"], "b.added": []}


@on_sqlite
async def test_a_rename_is_refused_while_the_old_release_runs(url):
    async with build_release(url, "a.mail") as old:
        with pytest.raises(InvalidConfig, match="name="):
            await build_release(url, "b.mail").start()
        assert await collect(old) == {"a.mail": []}


@on_sqlite
@pytest.mark.parametrize(
    ("old", "new", "options"),
    [
        ("a.mail", ["a.mail", "a.ship"], {}),
        ("a.mail", ["=ship"], {}),
        ("=mail", ["a.ship"], {}),
        ("a.mail", ["a.ship"], {"group": "shipping"}),
        ("a.mail", ["a.ship"], {"pattern": "other", "route": "*"}),
    ],
    ids=["added", "new is named", "old is named", "other group", "other events"],
)
async def test_a_new_handler_is_accepted_and_takes_no_jobs(url, old, new, options):
    await leave_jobs(url, old)
    async with build_release(url, *new, **options) as bus:
        await until_status(bus, lambda status: any(row.running for row in status.handlers))
        await until_status(bus, queued=0 if old in new else 1)
    assert bus.calls[new[-1]] == []


@on_sqlite
async def test_handlers_that_are_registered_may_run_in_separate_processes(url):
    await deploy(url, "a.mail", "a.ship")
    assert await deploy(url, "a.ship") == {"a.ship": []}


@on_sqlite
async def test_a_forgotten_handler_is_no_obstacle(url):
    await deploy(url, "a.mail")
    async with make_bus(url, relay=False) as bus:
        [handler] = (await bus.admin.status()).handlers
        assert await bus.admin.forget(handler.id)
    assert await deploy(url, "b.ship") == {"b.ship": []}


@on_sqlite
async def test_a_refusal_on_a_started_bus_spares_the_other_handlers(url):
    await deploy(url, "a.mail")
    async with make_bus(url) as bus:
        refused = record(bus, "renamed")
        accepted = record(bus, name="audit")
        first, second = bus.subscriptions
        with pytest.raises(InvalidConfig, match="name="):
            await first.ready()
        await second.ready()
        await bus.publish(item(1))
        await until(lambda: accepted)
    assert refused == []
    assert await list_names(url) == ["a.mail", "audit"]


@on_sqlite
async def test_a_refusal_at_the_first_row_does_not_stop_the_relay(url, caplog):
    await deploy(url, "a.mail")
    await until_stopped(url)
    bus = EventBus(transports=[OutboxTransport(url)])  # no route tells that it gets jobs
    refused = record(bus, "renamed")
    accepted = record(bus, name="audit")
    async with bus, make_bus(url, relay=False) as web:
        await web.publish(item(1))
        await until(lambda: accepted)
    assert refused == []
    assert 'pass name="a.mail"' in caplog.text


def build_named(url, name, function="mail", **options):
    """Return a bus whose handler is the function ``MODULE.mail``, unless another is given."""
    bus = make_bus(url)
    bus.calls = {name: record(bus, function, name=name, **options)}
    return bus


MAIL = "tests.events.outbox.durable.mail"


@pytest.mark.parametrize(
    ("old", "new"), [(None, "receipts"), ("receipts", None)], ids=["added", "removed"]
)
async def test_a_name_that_is_added_or_removed_is_refused(url, old, new):
    kept = old or MAIL
    async with build_named(url, old) as running:
        await collect(running)
        with pytest.raises(InvalidConfig, match=f'pass name="{kept}" to keep'):
            async with build_named(url, new):
                pass
    assert await list_names(url) == [kept]
    async with build_named(url, kept) as bus:
        await collect(bus)
    assert await list_names(url) == [kept]


@on_sqlite
@pytest.mark.parametrize(
    "releases",
    [
        [{"name": "billing"}, {"name": "shipping"}],
        [{"name": None}, {"name": "shipping", "group": "shipping"}],
        [{"name": None}, {"name": "shipping", "function": "ship"}],
        [{"name": None}, {"name": "shipping", "pattern": "it*"}],
        [{"name": None}, {"name": MAIL}, {"name": "receipts"}, {"name": None}],
        [{"name": "receipts"}, {"name": None, "group": "shipping"}],
        [{"name": MAIL}, {"name": None, "pattern": "it*"}],
    ],
    ids=["both named", "group", "function", "pattern", "renamed", "unnamed group", "same name"],
)
async def test_a_function_may_be_deployed_again_as_another_handler(url, releases):
    for options in releases:
        async with build_named(url, **options) as bus:
            await collect(bus)


@on_sqlite
@pytest.mark.parametrize("first", [None, "receipts"])
async def test_one_bus_may_have_a_function_with_and_without_a_name(url, first):
    async with build_named(url, first):
        pass
    bus = build_named(url, None)
    bus.calls["receipts"] = record(bus, "mail", name="receipts")
    async with bus:
        await collect(bus)


@on_sqlite
async def test_another_partial_of_an_unnamed_function_needs_its_own_group(url):
    calls = []

    async def forward(service, _data):
        calls.append(service)

    def build(service, **options):
        bus = make_bus(url)
        bus.subscribe("item", partial(forward, service), **options)
        return bus

    async with build("mail") as mail:
        with pytest.raises(InvalidConfig, match="its own group="):
            await build("sms", name="sms").start()
        async with build("sms", name="sms", group="sms"):
            await mail.publish(item(1))
            await until(lambda: sorted(calls) == ["mail", "sms"])
