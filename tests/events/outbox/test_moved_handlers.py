"""Which handler inherits the jobs of a moved one, when several share a group and a pattern."""

from datetime import UTC, datetime, timedelta

import pytest

from tests.events.outbox.durable import make_bus
from tests.events.outbox.releases import (
    build_release,
    collect,
    deploy,
    leave_jobs,
    register_beside,
    until_stopped,
)
from tests.events.outbox.support import item, sql, until_status

UNDECIDED = "which handler replaces which"
NO_HEIR = "has no successor"


@pytest.mark.parametrize(
    "moves",
    [
        {"a.mail": "b.mail", "a.ship": "b.ship"},
        {"a.mail.run": "b.mail.run", "a.ship.run": "b.ship.run"},
        {"a.mail": "b.send", "a.ship": "b.ship"},
        {"mail.on_paid": "mail.run", "ship.run": "ship.run"},
        {"mail.tasks.run": "mail.handlers.run", "ship.tasks.run": "ship.handlers.run"},
    ],
    ids=["module", "package", "one renamed", "named like its neighbour", "two apps"],
)
async def test_each_handler_inherits_only_its_own_jobs(url, moves, caplog):
    await leave_jobs(url, *moves)
    assert await deploy(url, *moves.values()) == {new: [old] for old, new in moves.items()}
    assert "tidegate outbox forget" in caplog.text
    assert UNDECIDED not in caplog.text
    assert NO_HEIR not in caplog.text
    assert "--successor" not in caplog.text


async def test_a_requeued_letter_reaches_only_the_successor(url):
    async with build_release(url, "a.mail", "a.ship", failing=["a.mail"]) as old:
        await old.publish(item("order"), key="k")
        await until_status(old, dead=1, backlog=0)
    await until_stopped(url)
    await deploy(url, "b.mail", "b.ship")
    async with build_release(url, "b.mail", "b.ship") as new:
        await new.admin.requeue()
        await until_status(new, dead=0, backlog=0)
    assert new.calls == {"b.mail": ["order"], "b.ship": []}


@pytest.mark.parametrize(
    ("old", "new"), [(["a.mail"], ["a.post", "a.send"]), (["a.mail", "a.ship"], ["a.both"])]
)
async def test_names_that_tie_share_the_jobs_with_a_warning(url, old, new, caplog):
    await leave_jobs(url, *old)
    assert await deploy(url, *new) == dict.fromkeys(new, old)
    (warning,) = [message for message in caplog.messages if UNDECIDED in message]
    assert all(name in warning for name in [*old, *new])


async def test_jobs_wait_for_a_successor_that_is_deployed_later(url, caplog):
    await leave_jobs(url, "a.mail", "a.ship")
    assert await deploy(url, "b.ship") == {"b.ship": ["a.ship"]}
    await sql(url, "DELETE FROM tidegate_outbox_handler WHERE name = 'a.ship'")  # as if expired
    assert await deploy(url, "b.ship") == {"b.ship": []}
    (warning,) = [message for message in caplog.messages if NO_HEIR in message]
    assert "Handler a.mail" in warning
    assert "tidegate outbox forget" in warning
    assert await deploy(url, "b.mail") == {"b.mail": ["a.mail"]}


async def test_a_handler_whose_predecessor_still_runs_inherits_nothing(url):
    await leave_jobs(url, "a.mail", "a.ship")
    async with build_release(url, "a.ship") as old:
        await collect(old)
        async with build_release(url, "b.ship") as new:
            assert await collect(new) == {"b.ship": []}


async def list_successors(url, name):
    rows = await sql(url, "SELECT id, name, successors FROM tidegate_outbox_handler")
    (successors,) = [row.successors for row in rows if row.name == name]
    return sorted(row.name for row in rows if row.id in successors)


async def test_the_successor_may_belong_to_another_process(url):
    await register_beside(url, ["a.mail"], ["b.audit", "b.mail"])
    await deploy(url, "b.audit")
    assert await list_successors(url, "a.mail") == ["b.mail"]


async def test_an_old_handler_whose_process_started_later_is_no_successor(url):
    await register_beside(url, ["a.mail"], ["a.ship"])
    await deploy(url, "b.ship")
    await deploy(url, "b.mail")
    assert await list_successors(url, "a.mail") == ["b.mail"]
    assert await list_successors(url, "a.ship") == ["b.ship"]


async def test_a_forgotten_handler_is_no_successor(url):
    await register_beside(url, ["a.mail"], ["b.send", "b.mail"])
    async with make_bus(url, relay=False) as bus:
        ids = {handler.name: handler.id for handler in (await bus.admin.status()).handlers}
        assert await bus.admin.forget(ids["b.mail"])
    await deploy(url, "b.send")
    assert await list_successors(url, "a.mail") == ["b.send"]


async def test_a_replaced_successor_passes_the_jobs_on(url, caplog):
    await register_beside(url, ["a.mail"], ["b.mail"])
    await deploy(url, "b.send")
    assert await list_successors(url, "a.mail") == ["b.mail", "b.send"]
    assert UNDECIDED not in caplog.text


async def test_a_predecessor_that_has_returned_still_counts(url):
    await deploy(url, "a.mail", "a.ship")
    await register_beside(url, ["a.mail"], ["b.ship"], ["a.ship"])
    await deploy(url, "b.ship")
    assert await list_successors(url, "a.mail") == []


async def test_a_name_may_resemble_the_version_before_the_last(url):
    await deploy(url, "a.tasks.mail")
    await leave_jobs(url, "a.handlers.mail")
    assert await deploy(url, "b.tasks.mail") == {"b.tasks.mail": ["a.handlers.mail"]}


async def test_a_version_that_was_rolled_back_is_no_successor(url):
    async with build_release(url, "a.mail") as old:
        await collect(old)
        async with build_release(url, "a.mail", group="mail") as canary:
            await collect(canary)
    await until_stopped(url)
    earlier = f"{datetime.now(UTC) - timedelta(days=1):%Y-%m-%d %H:%M:%S}"
    table = "tidegate_outbox_handler"
    await sql(url, f"UPDATE {table} SET seen_at = '{earlier}' WHERE group_name = 'mail'")
    await deploy(url, "b.mail")
    rows = await sql(url, f"SELECT id, name, successors FROM {table}")
    heirs = [row.successors for row in rows if row.successors]
    assert heirs == [row.id for row in rows if row.name == "b.mail"]


@pytest.mark.parametrize(("patterns", "warns"), [(["item", "it*"], False), (["it*", "item"], True)])
async def test_a_narrower_pattern_warns_about_the_other_jobs(url, patterns, warns, caplog):
    for pattern in patterns:
        async with build_release(url, "a.mail", pattern=pattern) as bus:
            await collect(bus)
        await until_stopped(url)
    assert ("narrower pattern" in caplog.text) == warns
