"""Deploys of a service whose durable handlers share a pattern."""

from tests.events.outbox.durable import make_bus
from tests.events.outbox.support import item, sql, until_status
from tests.events.transports.durable.support import until


def build_release(url, *names, failing=(), pattern="item", group=None, route="item", **outbox):
    """Return a bus with handlers of these dotted names. Its `calls` has their events by name.

    A name that starts with "=" is explicit.
    """
    bus = make_bus(url, route, **outbox)
    bus.calls = {name: [] for name in names}

    def subscribe(name):
        async def handler(data):
            if name in failing:
                raise OSError("the mail server is unavailable")
            bus.calls[name].append(data)

        if name.startswith("="):
            bus.subscribe(pattern, handler, group=group, name=name[1:])
        else:
            handler.__module__, _, handler.__qualname__ = name.rpartition(".")
            bus.subscribe(pattern, handler, group=group)

    for name in names:
        subscribe(name)
    return bus


async def until_stopped(url):
    async with make_bus(url, relay=False) as observer:
        await until_status(observer, relays=[])


async def leave_jobs(url, *names):
    """Register handlers together, and leave each a waiting job whose data is its name."""
    async with build_release(url, *names, failing=names) as bus:
        await bus.publish_batch(map(item, names), key="k")
        await until_status(bus, dead=len(names) ** 2)
    await until_stopped(url)
    async with make_bus(url) as relay:
        ids = {handler.name: handler.id for handler in (await relay.admin.status()).handlers}
        rows = await sql(url, "SELECT id, delivered FROM tidegate_outbox ORDER BY id")
        for index, name in enumerate(names):
            letters = [row_id for row_id, delivered in rows if delivered == ids[name.lstrip("=")]]
            await relay.admin.requeue([letters[index]])
        await relay.admin.purge()
        await until_status(relay, lambda status: status.backlog == status.queued)


async def collect(bus):
    """Return what each handler has received once it has caught up."""
    await bus.publish(item("end"), key="k")
    await until(lambda: all("end" in calls for calls in bus.calls.values()))
    received = {}
    for name, calls in bus.calls.items():
        received[name] = sorted(data for data in calls if data != "end")
    return received


async def deploy(url, *names):
    async with build_release(url, *names) as bus:
        received = await collect(bus)
    await until_stopped(url)
    return received
